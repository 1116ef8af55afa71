from keyquorum_core.attestation.evidence_type import FOREVER, AppraisedItem, EvidenceType
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.roles import AcceptedImage
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import Reason, RefusedError


class Toy(EvidenceType[bytes]):
    def read_section(self, value):
        return Fields(value, "toy").hex("measurement", 16)

    def trusts_development(self, section):
        return True

    def images(self, section):
        return [AcceptedImage("toy", "toy-image", frozenset({"worker"}), "", FOREVER)]

    def measurements(self, section):
        return []

    def warnings(self, section):
        return ["toys prove nothing"]

    def appraise(self, section, case, items):
        (item,) = items
        if item.evidence[8:] != section + case.document.report_data():
            raise RefusedError(Reason.MEASUREMENT, "another toy")
        hardware = tuple(self.identities(item))
        return AppraisedItem("toy", hardware, "Toy", "toy-image", section.hex(), {}, True, 0, FOREVER)

    def software(self, appraised):
        return appraised.image

    def check_collateral(self, section, item, collateral, now):
        if item.evidence[:8] in collateral.files.values():
            raise RefusedError(Reason.REVOKED, "this toy was recalled")

    def max_ages(self, section):
        return {}

    def hardware_item(self, item):
        return item

    def identities(self, item):
        return [HardwareId("toy", item.evidence[:8].hex())]

    def identity_bytes(self, kind, identity):
        return bytes.fromhex(identity)

    def names_vendor(self, item):
        return False

    def registers(self, evidence):
        return {"measurement": evidence[8:24]}

    def endorser(self):
        return None


TYPES = (Toy("toy"),)
