"""An operator's inbox, for programs (docs/guides/operator/inbox.md)."""

from keyquorum.admin.proposals import Inbox, Item
from keyquorum.admin.proposals.effects import Consequence
from keyquorum.admin.proposals.items import OperatorView
from keyquorum_core.changes.agreement import Confirmation
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.bulletin import Bulletin

__all__ = ["Bulletin", "Confirmation", "Consequence", "Document", "Inbox", "Item", "OperatorView"]
