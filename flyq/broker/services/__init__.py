"""Protocol-neutral broker operations. Adapters call `dispatcher`; `operations` declares what can be called."""
