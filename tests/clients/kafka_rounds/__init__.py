"""The parts of kafka_differential.py.

`comparison.py` sends a request to both servers, `normal.py` makes the responses comparable, and `known.py` lists the
differences that stay. The other modules draw the requests; `round.py` has what they share.
"""
