"""The live miss-ratio curve: the hit rates that pools of other sizes would have with the present traffic."""
