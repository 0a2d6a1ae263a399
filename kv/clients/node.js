// Exercises the etcd3 package for Node. Started by run.sh.
const assert = require("assert");
const { execFileSync } = require("child_process");
const { once } = require("events");
const { Etcd3 } = require("etcd3");

async function main() {
  const client = new Etcd3({ hosts: `127.0.0.1:${process.env.PORT}` });
  const watch = await client.watch().key("node").create();
  const lease = client.lease(30);
  await lease.put("node").value("apple");
  const lock = await client.lock("node door").acquire();
  const election = client.election("node chair");
  const campaign = election.campaign("ann");
  await campaign.wait();

  execFileSync("kill-leader");

  const change = client.if("node", "Value", "==", "apple").then(client.put("node 2").value("pear"));
  assert((await change.commit()).succeeded);
  await assert.rejects(client.lock("node door").acquire());
  await lock.release();
  const observer = await election.observe();
  assert.equal(observer.leader(), "ann");
  await observer.cancel();
  await campaign.resign();
  await Promise.all([once(watch, "delete"), lease.revoke()]);
  await watch.cancel();
  client.close();
}

main();
