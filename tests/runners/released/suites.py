"""The test files that concern the interfaces of applications, in the layout of any release."""

from __future__ import annotations

import re

PATHS = ("tests/integration", "tests/conformance/handlers", "tests/unit/outbox", "tests/architecture/test_types.py")
"""The manual's examples are run by tests in `tests/integration`, and type-checked by `test_types.py`."""
_OPERATIONS = re.compile(
    r"tests/integration/("
    r"(backup|bench|cluster|privileged|raft|replica|security|support)/"
    r"|broker/(?!test_http|$)"
    r"|cli/test_kubernetes"
    r"|test_(\w*bench|backup|disaster_recovery|restore|soak)"
    r")"
)
"""The broker's own mechanisms, its operation and its speed. They take most of the time, and run only if named."""
_FILES_AT_LOWEST_LEVEL = ("test_feature_levels.py", "test_restored_epochs.py", "test_tiered.py")
_TESTS_AT_LOWEST_LEVEL = (
    "test_a_backup_prevents_a_rollback_only_if_asked",
    "test_a_cluster_in_use_warns_unless_it_may_raise_its_level",
    "test_a_delayed_topic",
    "test_a_restarted_cluster_keeps_its_feature_level_until_asked",
    "test_a_running_group_forgets_a_dropped_topic",
    "test_a_waiting_consumer_starts_at_its_offset",
    "test_an_operator_throttles_cancels_and_rebalances",
    "test_coordinators_move_only_on_request_and_a_member_keeps_its_position",
    "test_group_is_configured_before_it_exists",
    "test_mistakes_change_nothing",
    "test_one_to_three_to_five_and_back_without_a_failed_write",
    "test_only_new_subjects_raise_the_feature_level",
    "test_refused_settings_change_nothing",
    "test_replacing_the_defaults_skips_settings_above_the_feature_level",
    "test_salts_of_any_length_up_to_the_limit",
    "test_the_feature_level_rises_with_the_first_user_and_not_before",
    "test_the_kafka_port_takes_the_settings_only_with_a_store",
    "test_throttles_are_set_read_and_cleared",
)


def runs_by_default(file: str) -> bool:
    return not _OPERATIONS.match(file)


def needs_lowest_level(test_id: str) -> bool:
    """Whether a test takes a new broker for one that has been upgraded, because both had feature level 1."""
    file, _, function = test_id.rpartition("/")[2].partition("[")[0].partition("::")
    return file in _FILES_AT_LOWEST_LEVEL or function in _TESTS_AT_LOWEST_LEVEL
