"""Machines for the nodes: a network namespace each, with a firewall, on a common bridge.

The clients live on the bridge itself, and the firewalls let their packets pass. So a node that is
cut off from its peers still gets calls, which is when it is most tempted to give a wrong answer.
"""

import ipaddress
import json
import subprocess

SUBNET = ipaddress.ip_network("10.77.0.0/16")
CLIENT_ADDRESS = SUBNET[-2]


def address(node):
    return str(SUBNET[node])


def run(command, script):
    subprocess.run(command, input=script, text=True, check=True)


def create_bridge():
    # By default, a bridge borrows the lowest MAC address among its ports. That would change when
    # machines come and go, and cut the clients off.
    run(["ip", "-batch", "-"], f"""
        link add switch address 02:00:00:00:00:01 up type bridge
        address add {CLIENT_ADDRESS}/{SUBNET.prefixlen} dev switch
    """)


class Machine:
    def __init__(self, node):
        # A namespace lasts for as long as a process is in it, and this one outlives the node's
        # crashes. It prints a line once it is inside.
        command = ["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"]
        self.holder = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.holder.stdout.readline()
        self.holder.stdout.close()
        peer = f"peer name eth0 netns {self.holder.pid}"
        run(["ip", "-batch", "-"], f"link add to{node} master switch up type veth {peer}\n")
        run(self.command("ip", "-batch", "-"), f"""
            link set lo up
            link set eth0 up
            address add {address(node)}/{SUBNET.prefixlen} dev eth0
        """)

    def command(self, *words):
        """Turns a command into one that runs on this machine."""
        return ["nsenter", "--net", "--target", str(self.holder.pid), *words]

    def set_firewall(self, rules):
        """Replaces the nftables rules for the packets that arrive from other nodes."""
        lines = "\n".join(rules)
        run(self.command("nft", "--file", "-"), f"""
            flush ruleset
            table ip faults {{
                counter hits {{}}
                chain input {{
                    type filter hook input priority 0;
                    iif lo accept
                    ip saddr {CLIENT_ADDRESS} accept
                    {lines}
                }}
            }}
        """)

    def hits(self):
        """How many packets the current rules have dropped or changed."""
        command = self.command("nft", "--json", "list", "counter", "ip", "faults", "hits")
        listing = json.loads(subprocess.check_output(command))
        return listing["nftables"][-1]["counter"]["packets"]

    def remove(self):
        self.holder.kill()
        self.holder.wait()


def drop_from(nodes):
    return [f"ip saddr {address(node)} counter name hits drop" for node in nodes]


def drop_randomly(percent):
    return [f"numgen random mod 100 < {percent} counter name hits drop"]


def drop_large():
    """A path whose MTU is too small, and which does not say so: heartbeats pass, but data hangs."""
    return ["ip length > 1200 counter name hits drop"]


def flip_bits(random):
    """Flips a bit in some packets, as a faulty network card or switch would.

    TCP does not notice, because the kernel trusts a virtual link and skips its checksum. Each rule
    picks one byte of the payload, and is skipped for packets that are too short to have it.
    """
    # With timestamps, a TCP header has 8 words. Older kernels cannot reach beyond byte 255.
    header = 32
    rules = []
    for byte in random.sample(range(header, 256), 40):
        field = f"@th,{8 * byte},8"
        # Text stays text with these bits, so it takes more than a check for UTF-8 to notice.
        bit = 1 << random.randrange(4)
        rules.append(
            f"tcp doff {header // 4} numgen random mod 400 < 1 "
            f"{field} set {field} ^ {bit} counter name hits"
        )
    return rules
