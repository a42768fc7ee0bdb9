"""Creates or updates a backup, and removes expired ones.

Start with `create.py`. `history.py` commits a backup, `merge_plan.py` and `merge.py` keep frequent backups from
accumulating small files, and `checkpoint.py` lets the next run continue an interrupted upload.
"""
