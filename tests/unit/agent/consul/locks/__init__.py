"""Sessions, locks and semaphores over HTTP."""
