import java.util.List;
import java.util.stream.Stream;

/** Checks that `done_below` never passes a write in flight, and moves on once that write ends. */
public final class Check {
  public static void main(String[] args) {
    var ids = new Example.RequestIds();
    var first = ids.begin();
    var second = ids.begin();
    ids.end(second);
    var third = ids.begin();
    ids.end(first);
    var sent = Stream.of(first, second, third, ids.begin()).map(id -> id.getDoneBelow()).toList();
    if (!sent.equals(List.of(1L, 1L, 1L, 3L))) {
      throw new AssertionError("wrong done_below: " + sent);
    }
  }
}
