// What programs do with npm's `consul`: keys, locks by a session, and a watch. CONSUL_PORT is the agent's.
"use strict";
const assert = require("node:assert/strict");
const { test } = require("node:test");
const Consul = require("consul");

const consul = new Consul({ host: "127.0.0.1", port: Number(process.env.CONSUL_PORT) });

// What this client makes of the API's `false`.
const REFUSED = undefined;

test("keys", async () => {
  assert.equal(await consul.kv.get("npm/a"), undefined);
  assert.equal(await consul.kv.set("npm/a", "ä 1"), true);
  assert.equal(await consul.kv.set({ key: "npm/b", value: "2", flags: 7 }), true);
  const found = await consul.kv.get("npm/a");
  assert.equal(found.Value, "ä 1");
  assert.equal(await consul.kv.set({ key: "npm/a", value: "late", cas: "1" }), REFUSED);
  assert.equal(await consul.kv.set({ key: "npm/a", value: "new", cas: String(found.ModifyIndex) }), true);
  assert.deepEqual(await consul.kv.keys("npm/"), ["npm/a", "npm/b"]);
  const all = await consul.kv.get({ key: "npm/", recurse: true });
  assert.deepEqual(all.map((one) => [one.Key, one.Value, one.Flags]), [["npm/a", "new", 0], ["npm/b", "2", 7]]);
  await consul.kv.del({ key: "npm/", recurse: true });
  assert.equal(await consul.kv.get("npm/a"), undefined);
});

test("sessions and locks", async () => {
  const { ID: first } = await consul.session.create({ name: "first", ttl: "15s", behavior: "delete", lockdelay: "0s" });
  const { ID: second } = await consul.session.create({ ttl: "15s", lockdelay: "0s" });
  assert.equal((await consul.session.get(first)).Name, "first");
  assert.equal((await consul.session.renew(first))[0].TTL, "15s");
  assert.equal(await consul.kv.set({ key: "npm/lock", value: "1", acquire: first }), true);
  assert.equal(await consul.kv.set({ key: "npm/lock", value: "2", acquire: second }), REFUSED);
  assert.equal((await consul.kv.get("npm/lock")).Session, first);
  await consul.session.destroy(first);
  assert.equal(await consul.kv.get("npm/lock"), undefined);
  assert.equal(await consul.kv.set({ key: "npm/lock", value: "2", acquire: second }), true);
  assert.equal(await consul.kv.set({ key: "npm/lock", value: "", release: second }), true);
  await consul.session.destroy(second);
  assert.deepEqual(await consul.session.list(), []);
});

test("a watch", { timeout: 30000 }, async () => {
  const watch = consul.watch({ method: consul.kv.get, options: { key: "npm/watched", wait: "10s" } });
  const seen = [];
  await new Promise((done, failed) => {
    watch.on("error", failed);
    watch.on("end", done);
    watch.on("change", (data) => {
      seen.push(data && data.Value);
      if (seen.length === 4) watch.end();
      else consul.kv.set("npm/watched", String(seen.length)).catch(failed);
    });
  });
  assert.deepEqual(seen, [undefined, "1", "2", "3"]);
});

test("services", async () => {
  await consul.agent.service.register({ name: "npm", port: 80, tags: ["a"], check: { ttl: "10s" } });
  await consul.agent.check.pass("service:npm");
  const [one] = await consul.health.service({ service: "npm", passing: true });
  assert.deepEqual([one.Service.Port, one.Service.Tags], [80, ["a"]]);
  await consul.agent.service.deregister("npm");
  assert.deepEqual(await consul.catalog.service.nodes("npm"), []);
});
