"""One attempt of one task, in a worker or in a test."""
