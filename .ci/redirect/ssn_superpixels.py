"""Replace this module with that of the clone, so that no other name of the clone becomes importable.

`hubconf.py` puts this folder on the import path. An editable installation is a copy with another `path`.
"""

import os
import sys
from importlib.util import module_from_spec, spec_from_file_location

path = os.path.abspath(os.path.join(__file__, "../../../ssn_superpixels.py"))
if not os.path.isfile(path):
    raise ImportError(f"{path} is missing; if the clone has moved, run `pip install -e .` in it again")
spec = spec_from_file_location(__name__, path)
sys.modules[__name__] = module_from_spec(spec)
spec.loader.exec_module(sys.modules[__name__])
