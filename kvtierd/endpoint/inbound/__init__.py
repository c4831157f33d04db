"""The master's side of the hops: accepts the links of other nodes and relays them to the MetaService."""
