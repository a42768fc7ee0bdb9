// KafkaJS in the `handover` check. It prints the offset of its first record.
import kafkajs from "kafkajs";

const [address, groupId, topic] = process.argv.slice(2);
const kafka = new kafkajs.Kafka({ brokers: [address], logLevel: kafkajs.logLevel.NOTHING, connectionTimeout: 30000 });
const consumer = kafka.consumer({ groupId, sessionTimeout: 15000, rebalanceTimeout: 15000 });
consumer.on(consumer.events.CRASH, ({ payload: { error, restart } }) => {
  console.error(`${error.message}, restart: ${restart}`);
  if (!restart) process.exit(1);
});
await consumer.subscribe({ topic, fromBeginning: true });
const offset = await new Promise((resolve) => consumer.run({ eachMessage: async ({ message }) => resolve(message.offset) }));
process.stdout.write(`${offset}\n`, () => process.exit(0));
