"""The verbs for the cluster's revisions: apply --cluster, rollback --cluster, history and revisions."""
