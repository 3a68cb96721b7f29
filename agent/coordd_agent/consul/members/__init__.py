"""The cluster's servers, over HTTP."""
