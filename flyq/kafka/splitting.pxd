from flyq.host cimport raw
