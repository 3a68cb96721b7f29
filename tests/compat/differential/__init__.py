"""coordd beside a real Consul: both get the same random requests, and every difference between their answers is shown.

`__main__` starts both and runs an area; an area (`areas/`) makes requests by chance; `side` sends them and makes the answers
comparable; `accepted` has the differences that are meant, each with its reason; `shorten` finds the fewest requests that show one.

`etcd` does the same with etcd's API beside a real etcd.
"""
