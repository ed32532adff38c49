"""The parts of `redis_gateway.py`."""
