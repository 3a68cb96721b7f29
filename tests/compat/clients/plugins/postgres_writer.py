"""Writes continuously to one PostgreSQL server: python postgres_writer.py PORT

It prints the start and end of each acknowledged write, by the monotonic clock that all processes of a host share.
"""

import contextlib
import sys
import time

import psycopg2

PAUSE_S = 0.02


def main(port: int) -> None:
    at = f"host=127.0.0.1 port={port} user=postgres password=secret dbname=postgres connect_timeout=1"
    while True:
        time.sleep(PAUSE_S)
        with contextlib.suppress(psycopg2.Error), contextlib.closing(psycopg2.connect(at)) as connection:
            connection.autocommit = True
            with connection.cursor() as cursor:
                cursor.execute("CREATE TABLE IF NOT EXISTS written (at double precision, port int)")
                while True:
                    began = time.monotonic()
                    cursor.execute("INSERT INTO written VALUES (%s, %s)", (began, port))
                    print(began, time.monotonic(), flush=True)
                    time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(int(sys.argv[1]))
