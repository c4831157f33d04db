"""On the daemon's PYTHONPATH, makes the reference engine's plugin one that cannot turn L3 off."""

from kvtierd_refengine.plugin import RefengineDriver

RefengineDriver.pool_options = ()
