package recipes;

import static recipes.Core.*;

import io.etcd.jetcd.Client;
import java.util.List;

/** A service registry. */
public final class Registry {
    private Registry() {}

    /** Keeps an address registered until the thread is interrupted. */
    public static void register(Client client, String service, String address, long ttl) throws InterruptedException {
        while (true) {
            try (var session = new Session(client, ttl)) {
                var key = bytes("services/" + service + "/" + Long.toHexString(session.lease));
                await(client.getKVClient().put(key, bytes(address), session.attached()));
                session.lost.await();
            } catch (Exception error) {
                backOff("service " + service, error);
            }
        }
    }

    /** Calls {@code report} with the sorted addresses of a service, without duplicates. */
    public static void discover(Client client, String service, Body<List<String>> report) throws Exception {
        var follower = new Follower(client, "services/" + service + "/");
        while (true) {
            report.accept(follower.next().stream().map(kv -> text(kv.getValue())).distinct().sorted().toList());
        }
    }
}
