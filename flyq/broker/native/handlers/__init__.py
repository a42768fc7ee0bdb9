"""One module per API. A handler is a plain function of a request; it answers at once where it can."""
