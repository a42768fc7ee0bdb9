// KafkaJS as a reader for the `compacted` and `transaction-readers` scenarios.
import kafkajs from "kafkajs";

const [address, topic, isolation] = process.argv.slice(2);
const kafka = new kafkajs.Kafka({ brokers: [address], logLevel: kafkajs.logLevel.NOTHING, connectionTimeout: 30000 });
const readUncommitted = isolation === "read_uncommitted";
const consumer = kafka.consumer({ groupId: `${topic}-kafkajs-${isolation}`, maxWaitTimeInMs: 100, readUncommitted });
await consumer.subscribe({ topic, fromBeginning: true });
await new Promise((resolve) => consumer.run({
  eachMessage: async ({ message: { offset, key, value } }) => {
    process.stdout.write(`${offset} ${key} ${value?.length ?? -1}\n`);
    if (`${key}` === "end") resolve();
  },
}));
await consumer.disconnect();
process.stdout.write("", () => process.exit(0));
