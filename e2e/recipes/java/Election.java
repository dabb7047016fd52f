package recipes;

import static recipes.Core.*;

import io.etcd.jetcd.Client;
import java.util.Optional;

/** Leader election. */
public final class Election {
    private Election() {}

    /** Calls {@code lead} for each term. When it returns, resigns and campaigns again. */
    public static void campaign(Client client, String name, String candidate, long ttl, Body<Hold> lead)
            throws InterruptedException {
        while (true) {
            try {
                Lock.acquire(client, "elections/" + name + "/", candidate, ttl, lead);
            } catch (Exception error) {
                backOff("election " + name, error);
            }
        }
    }

    /** Calls {@code report} with the current leader. */
    public static void followLeader(Client client, String name, Body<Optional<String>> report) throws Exception {
        var follower = new Follower(client, "elections/" + name + "/");
        while (true) {
            report.accept(follower.next().stream().findFirst().map(kv -> text(kv.getValue())));
        }
    }
}
