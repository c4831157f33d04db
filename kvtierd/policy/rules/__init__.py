"""The policy's rules, by subject; ``registry`` lists them all."""
