// KafkaJS. `kafkajs.js member` joins the group until it is killed or told to leave.
'use strict';

const assert = require('assert');
const { spawn } = require('child_process');
const { once } = require('events');
const { CompressionTypes, Kafka, logLevel } = require('kafkajs');

const kafka = new Kafka({
  brokers: [process.env.KAFKA_1, process.env.KAFKA_2],
  logLevel: logLevel.NOTHING,
  retry: { initialRetryTime: 100, maxRetryTime: 1000, retries: 60 },
});
const admin = kafka.admin();
const pause = time => new Promise(resolve => setTimeout(resolve, time));

async function waitUntil(condition, what) {
  const end = Date.now() + 60000;
  while (!(await condition())) {
    assert(Date.now() < end, `timeout: ${what}`);
    await pause(100);
  }
}

/** A member of the topic's group, with its partitions, and the records that it got by their places. */
async function join(topic) {
  const times = { sessionTimeout: 6000, heartbeatInterval: 500, maxWaitTimeInMs: 500 };
  const consumer = kafka.consumer({ groupId: topic, ...times });
  const member = { consumer, partitions: [], records: new Map() };
  consumer.on('consumer.group_join', ({ payload }) => { member.partitions = payload.memberAssignment[topic] ?? []; });
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ partition, message }) => { member.records.set(`${partition}/${message.offset}`, message); },
  });
  return member;
}

async function lag(topic) {
  const [{ partitions }] = await admin.fetchOffsets({ groupId: topic, topics: [topic] });
  const sum = offsets => offsets.reduce((sum, { offset }) => sum + Math.max(0, offset), 0);
  return sum(await admin.fetchTopicOffsets(topic)) - sum(partitions);
}

async function transactionsAndGroups() {
  const topic = 'js';
  await admin.createTopics({ topics: [{ topic, numPartitions: 3 }] });
  const producer = kafka.producer({ idempotent: true, transactionalId: 'js', maxInFlightRequests: 1 });
  await producer.connect();
  const numbers = Array.from({ length: 100 }, (_, n) => n);
  const messages = end => numbers.map(n => ({ key: `k${n % 10}`, value: `${end} ${n}`, headers: { n: `${n}` } }));
  const groupId = 'js-copies';
  for (const [offset, compression] of [CompressionTypes.None, CompressionTypes.GZIP].entries()) {
    for (const end of ['commit', 'abort']) {
      const transaction = await producer.transaction();
      await transaction.send({ topic, compression, messages: messages(end) });
      const partitions = [{ partition: 0, offset: end === 'commit' ? `${offset}` : '99' }];
      await transaction.sendOffsets({ consumerGroupId: groupId, topics: [{ topic, partitions }] });
      await transaction[end]();
    }
  }
  await producer.disconnect();
  const [{ partitions: committed }] = await admin.fetchOffsets({ groupId, topics: [topic] });
  assert.strictEqual(committed.find(({ partition }) => partition === 0).offset, '1');

  // A second member dies, a third one leaves.
  const first = await join(topic);
  for (const farewell of ['SIGKILL', 'SIGTERM']) {
    await waitUntil(() => first.partitions.length === 3, 'all partitions');
    const other = spawn(process.execPath, [__filename, 'member'], { stdio: 'inherit' });
    await waitUntil(() => [1, 2].includes(first.partitions.length), 'a second member');
    other.kill(farewell);
    assert.deepStrictEqual(await once(other, 'exit'), farewell === 'SIGKILL' ? [null, farewell] : [0, null]);
  }
  await waitUntil(async () => first.partitions.length === 3 && await lag(topic) === 0, 'the end');
  const values = [...first.records.values()].map(({ key, value, headers }) => `${key} ${value} ${headers.n}`);
  const expected = [...numbers, ...numbers].map(n => `k${n % 10} commit ${n} ${n}`);
  assert.deepStrictEqual(values.sort(), expected.sort());

  await first.consumer.disconnect();
  const again = await join(topic);
  await pause(2000);
  assert.strictEqual(again.records.size, 0, 'the group did not go on where it was');
  const since = Math.min(...[...first.records.values()].map(({ timestamp }) => timestamp));
  for (const { partition, offset } of await admin.fetchTopicOffsetsByTimestamp(topic, since)) {
    again.consumer.seek({ topic, partition, offset });
  }
  await waitUntil(() => again.records.size === 200, 'the records since a time');
  await again.consumer.disconnect();
}

/** An idempotent producer writes and a group reads while each front end dies once. */
async function acrossLosses() {
  const topic = 'js-losses';
  await admin.createTopics({ topics: [{ topic, numPartitions: 2 }] });
  const producer = kafka.producer({ idempotent: true, maxInFlightRequests: 1 });
  await producer.connect();
  const reader = await join(topic);
  const losses = spawn('kafka_losses.sh', { stdio: 'inherit' });
  let total = 0;
  for (; losses.exitCode === null; total += 2) {
    // With several partitions in one call, KafkaJS 2.2.4 loses or repeats records when a leader changes, also with Kafka.
    for (const partition of [0, 1]) await producer.send({ topic, messages: [{ value: `${total + partition}`, partition }] });
  }
  await waitUntil(() => reader.records.size === total, 'the last record');
  // Offsets are dense, so nothing came twice or out of order.
  for (let n = 0; n < total; n++) assert.strictEqual(`${reader.records.get(`${n % 2}/${n >> 1}`).value}`, `${n}`);
  await Promise.all([reader.consumer.disconnect(), producer.disconnect()]);
}

(async () => {
  if (process.argv[2] === 'member') {
    const farewell = once(process, 'SIGTERM');
    const { consumer } = await join('js');
    await farewell;
    return consumer.disconnect();
  }
  for (const check of [transactionsAndGroups, acrossLosses]) {
    console.log(check.name);
    await check();
  }
  await admin.disconnect();
  // After a reconnect, an idle connection may stay open, which would keep the process alive.
  process.exit(0);
})().catch(error => {
  console.error(error);
  process.exit(1);
});
