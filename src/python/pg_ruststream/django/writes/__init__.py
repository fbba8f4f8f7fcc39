"""Notice when a task commits a write, so that no retry repeats that write.

statements.py  tells from the text of a statement whether it can write
watch.py       follows the transactions of one attempt, and reports its commits
drivers.py     passes the statements and commits of Django's connections to the watch
"""
