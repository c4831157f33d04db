"""Tools that need no daemon. Only kvtierctl imports them. They are finished: mend them, and add no features."""
