// Logs in with KafkaJS, writes a record, and prints the outcome: kafkajs.js ADDRESS MECHANISM USER SECRET TOPIC
const { Kafka, logLevel } = require("kafkajs");

const [address, mechanism, username, password, topic] = process.argv.slice(2);
const sasl = { mechanism, username, password, oauthBearerProvider: async () => ({ value: password }) };
const settings = { brokers: [address], sasl, logLevel: logLevel.NOTHING, connectionTimeout: 10000, retry: { retries: 0 } };
const producer = new Kafka(settings).producer();

producer
  .connect()
  .then(() => producer.send({ topic, messages: [{ value: "kafkajs" }] }))
  .then(() => console.log("written"), (error) => console.log(error.type, error.message))
  .finally(() => process.exit());
