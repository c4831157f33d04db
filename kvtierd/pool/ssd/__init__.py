"""The SSD tier: which disks kvtierd may use, their health and wear, and what happens when one fails."""
