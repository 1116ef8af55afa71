"""The default suite's KEM is the one that the IETF has specified for HPKE.

The values are from the test vectors of draft-ietf-hpke-pq-05, "Post-Quantum and Post-Quantum/Traditional Hybrid
Algorithms for HPKE", by Richard Barnes and Deirdre Connolly: MLKEM768-X25519, HKDF-SHA256, ChaCha20Poly1305, base mode.
The draft has no vector for this KEM with AES-256-GCM, so the test builds such a blob from the vector's shared secret.
"""

import hashlib

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.crypto.hpke import RecipientKey
from tests.support.samples.hpke_schedule import key_and_nonce

XWING = b"\x00\x0fMLKEM768_X25519"
INFO = bytes.fromhex("34663634363532303666366532303631323034373732363536333639363136653230353537323665")
PRIVATE = bytes.fromhex("b6bfa0299b955e85224df2e468f29eeab377ff3b96d4462b39447a22d32b91be")
PUBLIC_SHA256 = "ad42b3d8669605eb351273b945e2f4bfe62986517b411e606c225d96d4de9099"
SHARED_SECRET = bytes.fromhex("e059d39125d1f09a7232413a13ec5cb18a37417675442c962700d59da46d105a")
KEY = bytes.fromhex("100a6260ae1a2660dd575fd4f8bf8ebddda22b8bdb0f1bca9fcb26c0aa12418e")
BASE_NONCE = bytes.fromhex("b55542ef5c7fc75d075bbfde")
ENC = bytes.fromhex(
    "ab354dd589f74ee0eab7718a630cbec5df1d09058e177cd6dd141d883450ddd70c050d88bed3d07cce23415cab411108cc30906482a71adc"
    "b134a56e978a6152a8e063b24acd1534f264f10458152a9ed4f1f32b3d480c4f2453b7fdea7720146b3ee92cf8a13a4840076f68c911c65f"
    "a3db5053fb0aabf79e64cd5e7aa71b2b9641e713ec7df552e17d5020f8721ee449b42c888e2a3f87cfd96e3a98c3e7c4cd8f647f899570f5"
    "96bf17d2b6fa2cad19706d9cc3cf09493e1c7ffa0eb2a4559ae1d940fdbef97bed383e6ccfdb448d9f1a81805166b32c2af2e16878c6dc46"
    "ab43323ed9c136b925239782e3c329c31a5cf2a80faf025a80766e244605c27afe4b624d9d8ca99b6ef5439ed1ad044b518c434385acd49f"
    "1369ded6624a2832a571ccdd70d08b3c04cb1cd3136166f9a485f536f69ec66f0293e840025ccaac42f8e5f7c9cb818076c272797047f5e5"
    "0c1e9f1dab81cfb48fe4c4998b2427f009702b145f34ad8dbc3e7ad4e4023057ba31cd02c4c0545ebf71eb02533e8eaa2b2f2690ee1407bf"
    "1f66dc5f4d836c45b82f10b720df72d237488a9af1b6dfb4741fd613379c2e211e77f7fae6b3734ad81de2d452005334857c4a3cbc82afc7"
    "428fe510495969b296d24e1a7431f557d48578cf92ae86c0392f0ba73755a9e5465c8e3495e4cd2a82d463244341e39414e26c9b242f31d2"
    "cf0e46b2aeb11dd5e56ec44834350d151344229e410faff2b2ace5c9b3fa12571db1d28da2c7133492781dac41b7a7e2bac2260fd12f5693"
    "9033587824c9dfb17d41b3bceea53763193abe0c7c184d5de161ef5312f31fab42478c9a193b868e4d29b2b7624f3ebe740f393d03d843cd"
    "5327286a579fd2a6e37aca5b64f9316115d612c7781e704ea7d182701c5019975cad14fbf4ab3904d4a35acaf0be32d716a1ef5d7188fc41"
    "8ae9e60744325a3e8001655b756df94c24031c3ce32bd90c0ecdac52ca140fdad7f44d04bd0a7e2a726c54cf9793f8784a23296f65da3fd1"
    "cbc18300d503c5b27be99b9b0e32d20b3614dc8a999f30c2779dd7886cfd486dc1c93ebcf517b5210a4359d9fa1805381f0f2261ff47de01"
    "de555d98bc1a30dda557a83007b61636abaf9041f96890f0f565eefc45859fbcd32d91b203215541227a4fcc3d95be2ddb0702878caa20f2"
    "da62c4ff9fe33af591ba1ec241fbe2208e0480f8b1cca1679c096f8f5a02a33e9df445b3274ac112b43d51510135cd3f532a3379e90bb7f0"
    "cb43717e90555bb1a80924cc69577455687cceb9b1610c05839541e87ad83d79ef3ff24ace1934cfbe989691959d93ac48c716b672b370dd"
    "4c144ca1e32508707a6ef8aa29b55759b3d054c56bee1baa6f41b84b9fc3fd681a1a1528eac578141529836a29dda1501a49ba2455367256"
    "d2fe6f74ebb74ef9a49a94a4c6cd1dd09810f0e9bffa69dd8c94d226d0b2977b11a35382888961004a44c60fd602e9ff4271287e9240ba96"
    "146515b9db9da60375aeeafeac1eeb764faebacd197df27817c35fe4c5c802e43349d7bc95c8b40c001449d3251c1d92ff6d5c3b08c4b27c"
)


def test_the_published_key_decapsulates_the_published_secret():
    recipient = RecipientKey.from_seed_bytes(XWING + PRIVATE)
    assert hashlib.sha256(recipient.public.removeprefix(XWING)).hexdigest() == PUBLIC_SHA256
    assert key_and_nonce(0x647A, SHARED_SECRET, INFO, aead_id=3) == (KEY, BASE_NONCE)
    key, nonce = key_and_nonce(0x647A, SHARED_SECRET, INFO)
    assert recipient.open(XWING + ENC + AESGCM(key).encrypt(nonce, b"secret", b""), INFO) == b"secret"
