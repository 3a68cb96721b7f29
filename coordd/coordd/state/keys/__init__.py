"""The key-value store, its MVCC history, and transactions."""
