"""Extensions of Django's management commands."""
