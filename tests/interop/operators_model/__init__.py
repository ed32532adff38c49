"""The model and the steps of `operators.py`."""
