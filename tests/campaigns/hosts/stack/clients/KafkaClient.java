import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Writes numbers to the topic {@code events}, or reads them. The protocol is described in client.rs. */
public final class KafkaClient {
    private static final String TOPIC = "events";
    private static final long WRITE_INTERVAL_MS = 100;

    public static void main(String[] arguments) throws Exception {
        String brokers = arguments[1];
        if (arguments[0].equals("write")) {
            write(brokers);
        } else {
            read(brokers);
        }
    }

    /** By default, the producer waits for all replicas in sync, and its retries are idempotent. */
    private static void write(String brokers) throws InterruptedException {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers, "request.timeout.ms", 10_000);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (long id = 1; !Files.exists(Path.of("stop")); id++) {
                try {
                    producer.send(new ProducerRecord<>(TOPIC, Long.toString(id), "{\"id\": " + id + "}")).get();
                    System.out.println(id);
                } catch (ExecutionException error) {
                    System.err.println(id + ": " + error);
                }
                Thread.sleep(WRITE_INTERVAL_MS);
            }
        }
    }

    private static void read(String brokers) {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers);
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            List<TopicPartition> partitions = consumer.partitionsFor(TOPIC).stream()
                    .map(info -> new TopicPartition(TOPIC, info.partition()))
                    .toList();
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);

            Map<TopicPartition, Long> ends = consumer.endOffsets(partitions);
            while (partitions.stream().anyMatch(partition -> consumer.position(partition) < ends.get(partition))) {
                for (var message : consumer.poll(Duration.ofSeconds(1))) {
                    System.out.println(message.value().replaceAll("\\D", ""));
                }
            }
        }
    }
}
