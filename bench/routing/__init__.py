"""How soon the first token comes by each rule of routing, before simulated engines."""
