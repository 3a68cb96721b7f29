// What programs do with npm's `etcd3`, whose package has no tests. ETCD_PORT is the agent's.
"use strict";
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { after, test } = require("node:test");
const { Etcd3, EtcdLockFailedError } = require("etcd3");

const client = new Etcd3({ hosts: `http://127.0.0.1:${process.env.ETCD_PORT}` });
after(() => client.close());

test("keys", async () => {
  assert.equal(await client.get("keys/a"), null);
  await client.put("keys/a").value("ä 1");
  await client.put("keys/b").value(2);
  assert.equal(await client.get("keys/a").string(), "ä 1");
  assert.equal(await client.get("keys/b").number(), 2);
  assert.deepEqual(await client.getAll().prefix("keys/").strings(), { "keys/a": "ä 1", "keys/b": "2" });
  assert.deepEqual(await client.getAll().prefix("keys/").sort("Key", "Descend").limit(1).keys(), ["keys/b"]);
  assert.equal(await client.getAll().prefix("keys/").count(), 2);
  const { header } = await client.get("keys/a").exec();
  const before = await client.put("keys/a").value("new").getPrevious();
  assert.equal(before.value.toString(), "ä 1");
  assert.equal(await client.get("keys/a").revision(header.revision).string(), "ä 1");
  assert.equal(await client.namespace("keys/").get("a").string(), "new");
  assert.equal((await client.delete().prefix("keys/")).deleted, "2");
  assert.equal(await client.get("keys/a").exists(), false);
});

test("transactions", async () => {
  const taken = () => client.if("txn/a", "Create", "==", 0).then(client.put("txn/a").value("1")).else(client.get("txn/a"));
  assert.equal((await taken().commit()).succeeded, true);
  const second = await taken().commit();
  assert.equal(second.succeeded, false);
  assert.equal(second.responses[0].response_range.kvs[0].value.toString(), "1");
  const add = () =>
    client.stm({ retries: 50 }).transact(async (tx) => {
      await tx.put("txn/a").value((await tx.get("txn/a").number()) + 1);
    });
  await Promise.all(Array.from({ length: 5 }, add));
  assert.equal(await client.get("txn/a").number(), 6);
});

test("leases", async () => {
  const lease = client.lease(10);
  await lease.put("lease/a").value("1");
  assert.equal((await lease.keepaliveOnce()).TTL, "10");
  assert.equal(await client.get("lease/a").string(), "1");
  await lease.revoke();
  assert.equal(await client.get("lease/a").string(), null);
  const lost = client.lease(10);
  const told = once(lost, "lost");
  await client.leaseClient.leaseRevoke({ ID: await lost.grant() });
  await lost.keepaliveOnce().catch(() => undefined);
  await told;
});

test("locks", async () => {
  const lock = await client.lock("job").ttl(10).acquire();
  await assert.rejects(client.lock("job").acquire(), EtcdLockFailedError);
  await lock.release();
  assert.equal(await client.lock("job").do(() => "done"), "done");
});

test("watches", { timeout: 30000 }, async () => {
  const { header } = await client.put("watch/a").value("0");
  const watcher = await client.watch().prefix("watch/").startRevision(header.revision).withPreviousKV().create();
  const seen = [];
  const all = new Promise((done, failed) => {
    watcher.on("error", failed);
    watcher.on("put", (now, old) => seen.push([now.value.toString(), old ? old.value.toString() : null]));
    watcher.on("delete", (now, old) => done(seen.push([now.key.toString(), old.value.toString()])));
  });
  await client.put("watch/a").value("1");
  await client.delete().key("watch/a");
  await all;
  assert.deepEqual(seen, [["0", null], ["1", "0"], ["watch/a", "1"]]);
  await watcher.cancel();
});

test("elections", { timeout: 30000 }, async () => {
  const election = client.election("chief", 10);
  const first = election.campaign("a");
  await first.wait();
  const observer = await election.observe();
  assert.equal(observer.leader(), "a");
  const second = election.campaign("b");
  const elected = second.wait(); // tells only what happens from here on
  const changed = new Promise((done) => observer.on("change", (leader) => leader === "b" && done()));
  await first.resign();
  await elected;
  await changed;
  assert.equal(await election.leader(), "b");
  await second.resign();
  await observer.cancel();
});
