// The KafkaJS scenario.
import kafkajs from "kafkajs";

const { Kafka, CompressionTypes, ConfigResourceTypes, logLevel } = kafkajs;
const [address, prefix] = process.argv.slice(2);
const topic = `${prefix}t`, groupId = `${prefix}g`;
const kafka = new Kafka({ brokers: [address], logLevel: logLevel.NOTHING, connectionTimeout: 30000, retry: { retries: 8 } });

const report = (step, result) => console.log(`${step} => ${JSON.stringify(result)}`);
const reason = (error) => (error.cause ? reason(error.cause) : error.type ?? error.name);
const attempt = async (step, promise) => report(step, await promise.then(() => "ok", reason));
const byPartition = (items) => items.sort((a, b) => a.partition - b.partition);

const admin = kafka.admin();
await admin.connect();
const topics = [{ topic, numPartitions: 2, configEntries: [{ name: "max.message.bytes", value: "2000" }] }];
report("create", await admin.createTopics({ topics, waitForLeaders: false }));
report("create existing", await admin.createTopics({ topics }));
while (!(await admin.listTopics()).includes(topic));

const producer = kafka.producer({ idempotent: true });
await producer.connect();
for (const codec of ["None", "GZIP"]) {
  const messages = [0, 1].map((partition) => ({ partition, key: codec, value: partition ? "v" : null, headers: { h: "1" } }));
  const sent = await producer.send({ topic, messages, compression: CompressionTypes[codec] });
  report(`produce ${codec}`, byPartition(sent).map((result) => result.baseOffset));
}
await attempt("too large", producer.send({ topic, messages: [{ value: "x".repeat(3000) }] }));
await attempt("invalid topic", producer.send({ topic: "a b", messages: [{ value: "v" }] }));

const consumer = kafka.consumer({ groupId, maxWaitTimeInMs: 100 });
await consumer.subscribe({ topic, fromBeginning: true });
const records = [];
await new Promise((resolve) => consumer.run({
  eachMessage: async ({ partition, message: m }) => {
    if (records.push(`${partition} ${m.offset} ${m.key} ${m.value} ${m.headers.h}`) === 4) resolve();
  },
}));
report("consume", records.sort());
const group = await consumer.describeGroup();
report("group", [group.state, group.protocol, group.members.length]);
await consumer.disconnect();
report("committed", byPartition((await admin.fetchOffsets({ groupId, topics: [topic] }))[0].partitions));
await admin.resetOffsets({ groupId, topic, earliest: true });
report("reset to earliest", byPartition((await admin.fetchOffsets({ groupId, topics: [topic] }))[0].partitions));
report("resolved", byPartition((await admin.fetchOffsets({ groupId, topics: [topic], resolveOffsets: true }))[0].partitions));
report("end offsets", byPartition(await admin.fetchTopicOffsets(topic)));
const resources = [{ type: ConfigResourceTypes.TOPIC, name: topic, configNames: ["max.message.bytes"] }];
report("configs", (await admin.describeConfigs({ resources })).resources[0].configEntries);
await attempt("delete group", admin.deleteGroups([groupId]));

const transactional = kafka.producer({ transactionalId: `${prefix}x` });
await attempt("transaction", transactional.connect().then(() => transactional.transaction()));
await attempt("delete", admin.deleteTopics({ topics: [topic] }));
process.stdout.write("", () => process.exit(0));
