"""Plans the gateway's unit, its workers and the models that it serves."""
