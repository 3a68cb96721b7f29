"""Bootstrap of a new cluster, and the join port where servers with a shared secret find each other."""
