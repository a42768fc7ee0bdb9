"""Who is asking, what they may do, and the chain of request validators."""

from flyq._aliases import forward_released_names

forward_released_names(__name__)
