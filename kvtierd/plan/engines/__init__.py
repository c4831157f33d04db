"""Plans a node's engines: builds each driver's context, checks its launch and makes a unit of it."""
