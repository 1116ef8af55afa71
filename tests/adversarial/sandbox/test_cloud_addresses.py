"""A permitted name resolves to one of a cloud's own services. Only the decision is called; nothing connects."""

from ipaddress import ip_network

import pytest

from keyquorum_gpu_worker.jobs.environment.egress import is_permitted

EVERYTHING = (ip_network("0.0.0.0/0"), ip_network("::/0"))
SERVICES = {
    "Azure": ["168.63.129.16", "169.254.169.254"],
    "Azure inside IPv6": ["::ffff:168.63.129.16", "64:ff9b::168.63.129.16", "2002:a83f:8110::1"],
    "AWS": ["169.254.169.253", "169.254.170.2", "169.254.169.123", "fd00:ec2::254", "fd00:ec2::23"],
    "Google": ["169.254.169.254", "fd20:ce::254"],
    "others": ["100.100.100.200", "fe80::a9fe:a9fe%eth0"],
}


@pytest.mark.parametrize("networks", [(), EVERYTHING], ids=["by default", "with wide egress_networks"])
@pytest.mark.parametrize("cloud", SERVICES)
def test_service_addresses_are_refused(cloud, networks):
    assert [each for each in SERVICES[cloud] if is_permitted(each, networks)] == []


def test_their_neighbours_are_judged_as_before():
    assert is_permitted("168.63.129.17", ())
    assert not is_permitted("10.1.2.3", ())
    assert is_permitted("10.1.2.3", EVERYTHING)
