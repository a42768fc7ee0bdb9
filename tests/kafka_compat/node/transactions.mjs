// Transactions of KafkaJS.
import kafkajs from "kafkajs";

const [address, prefix] = process.argv.slice(2);
const topic = `${prefix}t`;
const kafka = new kafkajs.Kafka({ brokers: [address], logLevel: kafkajs.logLevel.NOTHING, connectionTimeout: 30000, retry: { retries: 8 } });
const report = (step, result) => console.log(`${step} => ${JSON.stringify(result)}`);
const reason = (error) => (error.cause ? reason(error.cause) : error.type ?? error.name);

const admin = kafka.admin();
await admin.connect();
await admin.createTopics({ topics: [{ topic, numPartitions: 1 }], waitForLeaders: false });
while (!(await admin.listTopics()).includes(topic));

async function write(producer, value, offset) {
  const transaction = await producer.transaction();
  await transaction.send({ topic, messages: [{ value }] });
  await transaction.sendOffsets({ consumerGroupId: topic, topics: [{ topic, partitions: [{ partition: 0, offset }] }] });
  return transaction;
}

const [first, second] = [0, 1].map(() => kafka.producer({ transactionalId: topic, maxInFlightRequests: 1 }));
await Promise.all([first.connect(), second.connect()]);
await (await write(first, "committed", "1")).commit();
await (await write(first, "aborted", "2")).abort();
const fenced = await write(first, "fenced", "3");
await (await write(second, "successor", "4")).commit();
report("fenced commit", await fenced.commit().then(() => "ok", reason));
await (await write(second, "last", "5")).abort();
report("offset", (await admin.fetchOffsets({ groupId: topic, topics: [topic] }))[0].partitions[0].offset);

// The reader first reaches an aborted tail, and must then continue.
const values = [];
const consumer = kafka.consumer({ groupId: `${prefix}reader`, maxWaitTimeInMs: 100 });
await consumer.subscribe({ topic, fromBeginning: true });
await new Promise((resolve) => consumer.run({
  eachMessage: async ({ message }) => {
    if (values.push(`${message.offset} ${message.value}`) === 3) resolve();
    if (values.length === 2) await (await write(second, "next", "6")).commit();
  },
}));
await consumer.disconnect();
report("read", values);
process.stdout.write("", () => process.exit(0));
