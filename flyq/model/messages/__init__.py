"""Request and result values of broker operations, by family. They are independent of any wire format."""
