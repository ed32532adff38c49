// Tests Node.js libraries against the server on the loopback port in the first argument.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import Redis from "ioredis";
import { RateLimiterRedis, RateLimiterRes } from "rate-limiter-flexible";
import { createClient, WatchError } from "redis";
import Redlock from "redlock";

const address = { host: "127.0.0.1", port: Number(process.argv[2]) };
assert(address.port > 0, "usage: node libraries.mjs PORT");

async function nodeRedis(t, options) {
  const client = await createClient({ socket: { ...address, reconnectStrategy: false }, ...options }).connect();
  t.after(() => client.destroy());
  return client;
}

async function ioredis(t, options) {
  const client = new Redis({ ...address, lazyConnect: true, retryStrategy: null, ...options });
  t.after(() => client.disconnect());
  await client.connect();
  return client;
}

const times = (count, action) => Array.from({ length: count }, action);

for (const RESP of [2, 3]) {
  test(`node-redis with RESP${RESP}`, async (t) => {
    const options = { RESP, database: RESP, name: "check" };
    const [client, other] = [await nodeRedis(t, options), await nodeRedis(t, options)];
    assert.equal(await client.set("a", "é", { condition: "NX", expiration: { type: "EX", value: 600 } }), "OK");
    assert.equal(await client.set("a", "x", { condition: "NX" }), null);
    assert.deepEqual(await client.mGet(["a", "absent"]), ["é", null]);
    assert.deepEqual(await Promise.all(times(50, () => client.incr("n"))), times(50, (_, i) => i + 1));
    assert.deepEqual(await client.multi().incr("n").get("a").exec(), [51, "é"]);
    await client.watch("n");
    await other.incr("n");
    await assert.rejects(client.multi().set("n", "0").exec(), WatchError);
    assert.equal(await client.eval("return redis.call('get', KEYS[1])", { keys: ["n"] }), "52");
    const keys = [];
    for await (const page of client.scanIterator({ TYPE: "string" })) keys.push(...page);
    assert.deepEqual(new Set(keys), new Set(["a", "n"]));
  });
}

test("ioredis", async (t) => {
  const client = await ioredis(t, { db: 4, connectionName: "check" });
  const bytes = Buffer.from([0, 255, 13, 10]);
  await client.set("a", bytes, "PX", 600_000);
  assert.deepEqual(await client.getBuffer("a"), bytes);
  assert.deepEqual(await client.pipeline().incr("n").get("n").exec(), [[null, 1], [null, "1"]]);
  const [[error], counted] = await client.multi().incr("a").incr("n").exec();
  assert.match(error.message, /not an integer/);
  assert.deepEqual(counted, [null, 2]);
  client.defineCommand("add", { numberOfKeys: 1, lua: "return redis.call('incrby', KEYS[1], ARGV[1])" });
  assert.equal(await client.add("n", 5), 7);
  await client.script("FLUSH");
  assert.equal(await client.add("n", 5), 12);
  assert.deepEqual(new Set((await client.scanStream().toArray()).flat()), new Set(["a", "n"]));
});

test("connect-redis with express-session", async (t) => {
  const client = await nodeRedis(t);
  const store = new RedisStore({ client });
  const server = express()
    .use(session({ store, secret: "check", resave: false, saveUninitialized: false, cookie: { maxAge: 600_000 } }))
    .get("/count", (request, response) => response.json((request.session.n = (request.session.n ?? 0) + 1)))
    .get("/read", (request, response) => response.json(request.session.n ?? null))
    .get("/logout", (request, response) => request.session.destroy(() => response.json(true)))
    .listen(0, address.host);
  t.after(() => server.close());
  await once(server, "listening");
  let cookie = "";
  async function get(path) {
    const response = await fetch(`http://${address.host}:${server.address().port}${path}`, { headers: { cookie } });
    cookie ||= response.headers.get("set-cookie").split(";")[0];
    return response.json();
  }
  assert.deepEqual([await get("/count"), await get("/count")], [1, 2]);
  const [id] = await store.ids();
  await client.expire(`sess:${id}`, 100);
  assert.equal(await get("/read"), 2);
  assert((await client.ttl(`sess:${id}`)) > 500, "a request renews the session");
  assert.deepEqual((await store.all()).map((it) => it.n), [2]);
  await get("/logout");
  assert.equal(await get("/read"), null);
  assert.equal(await store.length(), 0);
});

test("redlock", async (t) => {
  const client = await ioredis(t);
  const [first, second] = [client, await ioredis(t)].map((it) => new Redlock([it], { retryCount: 0 }));
  const lock = await first.lock(["lock:a", "lock:b"], 60_000);
  await assert.rejects(second.lock("lock:b", 60_000), Redlock.LockError);
  await lock.extend(600_000);
  assert((await client.pttl("lock:a")) > 500_000);
  await lock.unlock();
  await (await second.lock("lock:b", 60_000)).unlock();
  assert.equal(await client.exists("lock:a", "lock:b"), 0);
});

for (const connect of [ioredis, nodeRedis]) {
  test(`rate-limiter-flexible on ${connect.name}`, async (t) => {
    const options = { storeClient: await connect(t), useRedisPackage: connect === nodeRedis };
    const limiter = new RateLimiterRedis({ ...options, points: 10, duration: 600 });
    const results = await Promise.allSettled(times(30, () => limiter.consume("user")));
    const refusals = results.filter((it) => it.status === "rejected").map((it) => it.reason);
    assert.equal(refusals.length, 20);
    for (const refusal of refusals) assert(refusal instanceof RateLimiterRes && refusal.msBeforeNext > 500_000, refusal);
    assert.equal((await limiter.get("user")).consumedPoints, 30);
    assert.equal(await limiter.delete("user"), true);
    assert.equal(await limiter.get("user"), null);
  });
}
