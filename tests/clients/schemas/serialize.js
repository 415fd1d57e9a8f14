// Prints records of Confluent's serializers for JavaScript, one on each line, with their bytes in hexadecimal.
//
//   serialize.js REGISTRY_URL DESCRIPTOR_SET

const fs = require("node:fs");
const { createFileRegistry, createMutableRegistry, fromBinary, fromJson } = require("@bufbuild/protobuf");
const { FileDescriptorSetSchema } = require("@bufbuild/protobuf/wkt");
const confluent = require("@confluentinc/schemaregistry");

const [url, descriptors] = process.argv.slice(2);
const client = new confluent.SchemaRegistryClient({ baseURLs: [url] });
const files = createFileRegistry(fromBinary(FileDescriptorSetSchema, fs.readFileSync(descriptors)));

// Each topic is named after its case, and Python has registered the subjects of Avro and JSON.
async function print({ topic, kind, message, value, has_header: hasHeader }) {
  const Serializer = confluent[`${kind}Serializer`];
  const settings = message ? { autoRegisterSchemas: true, registry: createMutableRegistry(files) } : { useLatestVersion: true };
  if (hasHeader) settings.schemaIdSerializer = confluent.HeaderSchemaIdSerializer;

  const headers = {};
  const serializer = new Serializer(client, confluent.SerdeType.VALUE, settings);
  const bytes = await serializer.serialize(topic, message ? fromJson(files.getMessage(message), value) : value, headers);
  const inHex = Object.entries(headers).map(([name, it]) => [name, it.toString("hex")]);
  console.log(JSON.stringify({ value: bytes.toString("hex"), headers: inHex }));
}

async function main() {
  for (const record of JSON.parse(fs.readFileSync(0))) await print(record);
}

main();
