"""Published methods as losses. `m2t.train(loss="dino")` and `m2t train --loss dino` pick one by name.

Each is an ordinary loss of `m2t.save_loss`, so a copy of its file is a start for your own.
Importing this imports torch.
"""

from .barlow_twins import BarlowTwins
from .dino import Dino
from .lejepa import Lejepa
from .moco_v3 import MocoV3
from .simclr import Simclr
from .swav import Swav
from .vicreg import Vicreg

__all__ = ["BarlowTwins", "Dino", "Lejepa", "MocoV3", "Simclr", "Swav", "Vicreg"]
