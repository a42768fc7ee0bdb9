"""Broker registration, sessions and preferred leader election.

`preferred.py` restores the balance of leaders. A controller with failing links to several running brokers transfers its
role instead of fencing them (`controller_links.py`), as does one that reaches fewer brokers than another voter
(`link_survey.py`).
"""
