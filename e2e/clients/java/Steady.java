import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Response;

/** Puts 20 times a second and watches, with jetcd's default settings. Prints the lines of go-steady. */
public class Steady {
    public static void main(String[] endpoints) throws Exception {
        ByteSequence key = ByteSequence.from("steady", UTF_8);
        Client client = Client.builder().endpoints(endpoints).build();
        // Once all members are connected, consecutive streams go to one member each.
        for (var members = new java.util.HashSet<Long>(); members.size() < endpoints.length; ) {
            members.add(client.getKVClient().get(key).get().getHeader().getMemberId());
        }
        for (int number = 0; number < endpoints.length; number++) {
            String kind = "watch" + number;
            client.getWatchClient().watch(key, response -> response.getEvents().forEach(event ->
                report(kind, Long.parseLong(event.getKeyValue().getValue().toString(UTF_8)), response, null)));
        }

        while (true) {
            long began = System.currentTimeMillis();
            client.getKVClient().put(key, ByteSequence.from(Long.toString(began), UTF_8))
                .whenComplete((response, error) -> report("put", began, response, error));
            Thread.sleep(50);
        }
    }

    static void report(String kind, long began, Response response, Throwable error) {
        String outcome = error == null ? Long.toUnsignedString(response.getHeader().getMemberId()) : error.toString();
        System.out.println(kind + " " + began + " " + (System.currentTimeMillis() - began) + " " + outcome);
    }
}
