"""The configs in which commands that work over the user's ssh record their progress.

A config is what managers of every release can store.
"""

from typing import Final

#: An import's config is named with this, the ID of its source, a dot and a growing number.
IMPORT_PREFIX: Final = "swarmlet-import."

#: This config exists while an upgrade has nodes left, and its label names them.
UPGRADE_CONFIG: Final = "swarmlet-upgrade"
LEFT_LABEL: Final = "swarmlet.work.left"

#: A command that ends before its work is done gives its config this label.
STOPPED_LABEL: Final = "swarmlet.work.stopped"
