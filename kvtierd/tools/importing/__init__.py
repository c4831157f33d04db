"""kvtierctl import: turns engines that already run, or their start scripts, into settings. It runs and changes nothing."""
