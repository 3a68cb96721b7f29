"""Building blocks of request handling: replies, input validation and delegated authorization."""
