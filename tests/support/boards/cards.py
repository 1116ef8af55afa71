"""A coordinator that offers custodians an old enrolment card."""

from types import SimpleNamespace

from keyquorum_protos.v1 import certificates_pb2 as pb


class Offering:
    """A connection to a coordinator that offers one card."""

    certificates = SimpleNamespace(ListOffers=None)

    def __init__(self, card):
        self.card = card

    async def unary(self, method, request):
        return pb.ListOffersResponse(cards=[self.card])
