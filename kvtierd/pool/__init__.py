"""The state of the pool as a whole: readiness, recovery after a MetaService restart, and admission of clients."""
