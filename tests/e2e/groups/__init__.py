"""Groups beside real servers."""
