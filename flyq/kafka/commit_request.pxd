from flyq.host cimport raw
from flyq.kafka cimport wire
