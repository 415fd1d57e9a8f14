// Logs in with KafkaJS, writes a record, and prints the outcome: kafkajs.js ADDRESS MECHANISM USER SECRET TOPIC AUTHORITY
// It uses TLS unless AUTHORITY is empty.
const { Kafka, logLevel } = require("kafkajs");

const [address, mechanism, username, password, topic, authority] = process.argv.slice(2);
const sasl = { mechanism, username, password, oauthBearerProvider: async () => ({ value: password }) };
const ssl = authority ? { ca: require("fs").readFileSync(authority) } : false;
const settings = { brokers: [address], sasl, ssl, logLevel: logLevel.NOTHING, connectionTimeout: 10000, retry: { retries: 0 } };
const producer = new Kafka(settings).producer();

producer
  .connect()
  .then(() => producer.send({ topic, messages: [{ value: "kafkajs" }] }))
  .then(() => console.log("written"), (error) => console.log(error.type, error.message))
  .finally(() => process.exit());
