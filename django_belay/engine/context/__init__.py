"""The ``ctx`` objects that job code calls, and the steps, waits and child jobs behind them."""
