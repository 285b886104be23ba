"""Superpixel Sampling Networks: the method, and what the scripts share.

`segmenter.py` runs the method. Read its steps in this order:

1. `preprocessing/` validates, resizes and scales an image and its extra channels; `plan.py` resolves
   the settings for it.
2. `encoding/` runs the networks of `model.py`, and returns pixel features and boundary maps.
3. `oversegmentation.py` clusters the features into fine superpixels, with the iteration in `slic.py`.
4. `hierarchy.py` merges, refines and upsamples them, with the operations in `postprocessing/`.
5. `superpixels.py` holds the result, and `interactive.py` selects objects in it by clicks.

`build_models.py` builds each kind of model from the parts in `networks/`, and `losses.py` has the losses.
`legacy/` serves earlier checkpoints. The other packages handle files, training, evaluation and options.
`lib.load_model`, and the other names in `__init__.pyi`, are loaded when they are first used.
"""

import lazy_loader

from lib.legacy import names  # makes moved modules importable

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
