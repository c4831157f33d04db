"""Mode etcd: an etcd that the operator runs names the master."""
