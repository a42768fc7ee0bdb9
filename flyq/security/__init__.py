"""Authentication, authorization, TLS, quotas, auditing and record validation."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
