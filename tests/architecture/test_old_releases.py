"""A message names an old release only where one is involved, so the user of a new cluster meets none."""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.interpreted

PACKAGE = Path(__file__).parents[2] / "flyq"
RELEASE = re.compile(r"(FlyQ|[Rr]eleases?)( up to| before)? 0\.\d|0\.\d+ or (newer|later|older|earlier)")

OLD_BROKER = "a broker lacks the feature"
OLD_CLIENT = "an old client made the request, or wrote the file"
LOW_LEVEL = "the cluster's feature level allows a rollback to the release"
OLD_CLUSTER = "the cluster is not known to be newer than the release"
CONDITIONS = {
    "broker/monitoring/health.py": [OLD_BROKER],
    "broker/services/admin/export.py": [OLD_CLIENT, OLD_CLIENT],
    "broker/services/admin/reassignments.py": [LOW_LEVEL],
    "cli/admin/apply/command.py": [LOW_LEVEL],
    "client/backup/creating/create.py": [LOW_LEVEL],
    "client/backup/restoring/opening.py": [OLD_BROKER, OLD_CLUSTER],
    "client/backup/restoring/parked_jobs.py": [OLD_BROKER],
    "client/backup/restoring/survey.py": [OLD_BROKER, OLD_CLIENT],
    "client/cluster/login.py": [OLD_BROKER],
    "client/queue/session.py": [OLD_BROKER],
    "kafka_import/partitioners.py": [OLD_CLUSTER],
    "model/restored_epochs.py": [OLD_CLUSTER],
    "model/tiered_config.py": [OLD_CLUSTER],
    "security/authn/revocation.py": [OLD_BROKER],
}
"""For each module, the condition under which each of its messages that names a release is shown."""


def count_messages(source):
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    texts = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return sum(isinstance(text, str) and bool(RELEASE.search(text)) for text in texts)


def test_each_message_that_names_a_release_has_a_condition():
    sources = {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}
    counts = {name: count_messages(source) for name, source in sources.items() if RELEASE.search(source)}
    assert {name: count for name, count in counts.items() if count} == {
        name: len(conditions) for name, conditions in CONDITIONS.items()
    }
