"""Writes a fingerprint as 16 words, one for each byte, so that people can read it to each other.

The coordinator sees a request long before people compare it, and can try other requests in the meantime. So the words
carry 128 bits, and every comparison uses all of them.
"""

from __future__ import annotations

import difflib
import re
from typing import Final

from keyquorum_core.errors import MalformedError, Reason

_COUNT: Final = 16
_LIST: Final = """
acorn actor airport album almond anchor angel apple apron arrow artist atlas autumn avocado baby bacon badger balloon
bamboo banana barrel basket beaver bedroom bicycle biscuit blanket bottle bracelet bridge bubble buffalo butter cabbage
cactus camera candle canyon captain carpet castle cherry chicken chimney chocolate cinema circus cobra coconut coffee
compass cookie copper cotton cowboy crystal cucumber curtain daisy dentist diamond dinosaur doctor dolphin domino donkey
dragon drummer eagle echo elbow elephant emerald engine envelope evening factory falcon family feather festival finger
flamingo flower football forest fossil fountain galaxy garden garlic gazelle ginger giraffe glacier gorilla granite
guitar hammer harvest hazel hedgehog helmet hero hockey holiday honey horizon hospital hotel iceberg igloo insect island
ivory jacket jaguar jelly journey jungle kangaroo kayak ketchup keyboard kingdom kiwi koala ladder lagoon lantern lemon
leopard library lion lizard lobster luggage magnet mango marble meadow melody mirror mosquito motor muffin museum
mushroom napkin necklace needle network notebook number oasis ocean octopus office olive onion opera orange orbit
ostrich oxygen oyster panda paper parrot peanut pelican pencil penguin piano picnic pigeon pilot pineapple pizza planet
popcorn potato princess pumpkin puzzle pyramid quarter question rabbit radio rainbow raven ribbon river robot rocket
ruby sailor salad sandwich satellite sausage scissors scorpion shadow shampoo silver sister sofa spider spinach squirrel
station strawberry student sugar summer sunset table taxi teacher telescope temple tennis thunder ticket tiger tobacco
tornado tractor triangle trumpet tulip tunnel turtle umbrella uncle uniform valley vanilla velvet village vinegar violin
vitamin volcano waffle walnut water wedding whisper window yellow yoga zebra zipper
"""
WORDS: Final = tuple(_LIST.split())


def words_of(digest: str) -> str:
    """The words for a SHA-256 in hex."""
    return " ".join(WORDS[byte] for byte in bytes.fromhex(digest)[:_COUNT])


def parse_phrase(text: str, whose: str) -> str:
    """Typed words in the form of :func:`words_of`. Ignores case and punctuation. Raises :class:`MalformedError`."""
    typed = re.findall(r"\w+", text.lower())
    if len(typed) != _COUNT:
        raise MalformedError(
            Reason.MALFORMED,
            f"wrong number of words for {whose}",
            expected=_COUNT,
            actual=len(typed),
            next_step="Ask for the whole fingerprint phrase again.",
        )
    for number, word in enumerate(typed, 1):
        if word not in WORDS:
            raise MalformedError(
                Reason.MALFORMED,
                f"word {number} of {whose} is not in the list of words",
                expected=" or ".join(difflib.get_close_matches(word[:32], WORDS, 2)) or None,
                next_step="Ask the other person to spell it.",
            )
    return " ".join(typed)
