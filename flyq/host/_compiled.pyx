"""Importable only if every compiled module was built for this interpreter; see `accelerator.py`."""
