"""Compares the published records with the versions that the database committed. No I/O."""

import itertools
from collections import Counter

KEYLESS = "keyless"


def check(versions, published):
    """Return one line per anomaly. Both arguments are keyed by topic and key.

    `versions` has the last committed version, and `published` the values in log order. A rolled back row has 0.
    """
    found = []
    for name in sorted({*versions, *published}):
        values, expected = published.get(name, []), set(range(1, versions.get(name, 0) + 1))
        anomalies = {
            "lost": sorted(expected - set(values)),
            "uncommitted": sorted(set(values) - expected),
            "duplicate": [value for value, count in Counter(values).items() if count > 1],
            "reordered": [b for a, b in itertools.pairwise(values) if b < a and name[1] != KEYLESS],
        }
        found += [f"{kind}: {len(each)} of {name}, the first: {each[0]}" for kind, each in anomalies.items() if each]
    return found
