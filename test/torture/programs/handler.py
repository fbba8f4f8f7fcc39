"""The handler of the programs in Python."""

import os
import time


def handle(execute, task_id):
	os.write(1, f'{task_id} HANDLER\n'.encode())
	time.sleep(0.02)
	execute(f"SELECT leave_effect('tasks', {task_id})")
	os.write(1, f'{task_id} SETTLE\n'.encode())
