"""The SSD tier's figures. The daemon imports these modules only when there is an SSD."""
