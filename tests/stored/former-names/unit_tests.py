"""Stands for the built-in reward `code` in the configs of earlier releases.

If a reward's command names this file, Tina doesn't start it, and uses `kind = "code"` with `partial = true` instead.
docs/code.md describes that reward.
"""

import sys

sys.exit('unit_tests.py is now built in: write kind = "code" and partial = true in the [[reward]]')
