// Explores one term at a time. See README.md.
#include <bit>

#include "common.h"

struct {
  bool majority, one_phase, no_votes, no_compare, no_base, replaces, forgets, through, old_leader, votes_twice, forks, live, mark_moves, brief;
} o;
// --- state ------------------------------------------------------------------------------------------------------------
struct Node {
  u8 proven;       // its latest prepared point
  u8 line[2];      // its latest prepare vote in this term; the second is used only if a rule is removed
  u8 sure[2];
};
struct State {
  Set proven, committed;  // points with a prepare QC, and with a commit QC
  Set bases;              // the points in a Byzantine leader's election QCs
  u8 line, base, honest;  // a correct leader's log, the point in its election QC, and whether the leader is correct
  u8 led;                 // an earlier term had a leader
  Node n[H];
};
u64 hash(const State& s) { return hash_of(&s, sizeof s); }
void sort(State& s) { std::sort(s.n, s.n + H, [](const Node& a, const Node& b) { return memcmp(&a, &b, sizeof a) < 0; }); }

bool held(const Node& x, int m, int t) { return hist[m].term == t && (leads[x.line[0]][m] || leads[x.line[1]][m]); }
bool sure(const Node& x, int m, int t) { return hist[m].term == t && (leads[x.sure[0]][m] || leads[x.sure[1]][m]); }
bool proven(const State& s, int m, int t) {
  int c = 0; for (auto& x : s.n) c += held(x, m, t);
  return s.proven.has(m) || c >= need;
}
bool committed(const State& s, int m, int t) {
  int c = 0; for (auto& x : s.n) c += sure(x, m, t);
  return s.committed.has(m) || c >= need;
}

// --- search, one step of one term after another -----------------------------------------------------------------------
enum { NOTHING, LIAR_LEADS, LEADS, FORGETS, HOLDS, SURE };
struct How { u8 what = NOTHING, a = 0, b = 0, c = 0; };
std::string text_of(How how) {
  std::string a = name_of(how.a), b = name_of(how.b);
  switch (how.what) {
    case LIAR_LEADS: return "term " + std::to_string(how.a) + ": the liar leads";
    case LEADS: return "term " + std::to_string(how.c) + ": an honest node leads with " + a + "; its voters named " + b;
    case FORGETS: return "a node that knew " + a + " to be proven takes in another log, signs nothing, and forgets it";
    case HOLDS: return "a node that knows " + a + " to be proven holds " + b + (how.c ? ", after it held " + name_of(how.c) : "");
    case SURE: return "a node is sure of " + a;
    default: return "";
  }
}
Table seen;  // across all steps, to reconstruct counterexamples
size_t total = 0;
std::string title;
struct Level {
  std::vector<State> states;
  u64 tag = 0;  // distinguishes equal states of different steps
  void add(State s, u64 from, How how = {}, bool sorts = false) {
    if (sorts) sort(s);
    uint32_t step = std::bit_cast<uint32_t>(how);
    if (seen.add(hash(s) + tag, from, step)) states.push_back(s), ++total;
  }
};
int report(const char* what, u64 k, const std::string& last) {
  printf("layers: n=%d liars=%d quorum=%d terms=%d length=%d values=%d%s: %s; %zu states, %.0f s\n", N, F, need + F, T, L, V, title.c_str(), what, total, seconds());
  std::vector<std::string> path;
  while (k && !o.brief) {
    size_t i = seen.at(k);
    How how = std::bit_cast<How>(seen.how[i]);
    if (how.what) path.push_back(text_of(how));
    k = seen.from[i];
  }
  std::reverse(path.begin(), path.end());
  for (auto& each : path) printf("   %s\n", each.c_str());
  printf("   %s\n", last.c_str());
  return 1;
}

int main(int argc, char** argv) {
  struct { const char* name; bool* to; } all[] = {
      {"majority", &o.majority}, {"one-phase", &o.one_phase}, {"no-votes", &o.no_votes}, {"no-compare", &o.no_compare}, {"no-base", &o.no_base},
      {"replaces", &o.replaces}, {"forgets", &o.forgets}, {"through", &o.through}, {"old-leader", &o.old_leader}, {"votes-twice", &o.votes_twice}, {"forks", &o.forks},
      {"live", &o.live}, {"mark-moves", &o.mark_moves}, {"brief", &o.brief}};
  for (int a = 1; a < argc; ++a) {
    bool known = false;
    for (auto& each : all) if (!strcmp(argv[a], each.name)) *each.to = known = true;
    if (!known) { fprintf(stderr, "unknown: %s\n", argv[a]); return 2; }
    title += std::string(" ") + argv[a];
  }
  begin(o.majority);
  const int size = hist.size();
  seconds();
  u64 tag = 1;
  Level at; at.tag = tag;
  State first; memset(&first, 0, sizeof first);
  at.add(first, 0);
  auto step = [&](auto&& expand) {
    Level next; next.tag = tag += 0x9E3779B97F4A7C15ull;
    if (o.brief) seen = Table();
    for (auto& s : at.states) expand(s, hash(s) + at.tag, next);
    at = std::move(next);
  };

  for (int t = 1; t <= T; ++t) {
    // Check for two leaders in one term. Each correct node has one vote, for any eligible candidate.
    if (!o.forks) for (auto& s : at.states) {
      auto voters = [&](int mark) { unsigned r = 0; for (int i = 0; i < H; ++i) if (o.no_compare || end_of(s.n[i].proven) <= mark) r |= 1u << i; return r; };
      for (int a = 0; a < H; ++a)
        for (int b = -(F > 0); b < a; ++b) {  // -1: the Byzantine node, which can present the latest prepared point
          unsigned x = voters(end_of(s.n[a].proven)), y = voters(b < 0 ? 255 : end_of(s.n[b].proven));
          if (b >= 0) x &= ~(1u << b), y &= ~(1u << a);  // a candidate votes for itself
          else y &= ~(1u << a);
          if (o.votes_twice) x = voters(end_of(s.n[a].proven)), y = voters(b < 0 ? 255 : end_of(s.n[b].proven));
          int p = __builtin_popcount(x), q = __builtin_popcount(y), both = __builtin_popcount(x | y);
          if (p >= need && q >= need && (o.votes_twice || both >= 2 * need))
            return report("TWO LEADERS in a term", hash(s) + at.tag, "in term " + std::to_string(t));
        }
    }
    u64 stuck = 0; std::string why;
    // Choose the leader. The Byzantine node takes every vote it can get, since more votes only help it.
    step([&](const State& s, u64 from, Level& next) {
      next.add(s, from);
      if (F) {
        State r = s; r.honest = 0; memset(&r.bases, 0, sizeof r.bases);
        bool any = false;
        for (int m = 0; m < size; ++m) {
          if (m && !s.proven.has(m)) continue;
          int votes = 0; for (auto& x : s.n) votes += o.no_compare || end_of(x.proven) <= end_of(m);
          if (votes >= need || o.no_votes) r.bases.add(m), any = true;
        }
        if (any) r.line = 255, next.add(r, from, {LIAR_LEADS, (u8)t});
      }
      for (int c = 0; c < H; ++c)
        for (int shows = 0; shows < size; ++shows) {  // it may have seen a later QC before it campaigns
          if (shows != s.n[c].proven && !(s.proven.has(shows) && end_of(shows) > end_of(s.n[c].proven))) continue;
          int votes = 0; for (int i = 0; i < H; ++i) votes += i == c || o.no_compare || end_of(s.n[i].proven) <= end_of(shows);
          if (votes < need) continue;
          for (int later = 0; later < size; ++later) {  // and another one before it is elected
            if (later != shows && (!s.proven.has(later) || end_of(later) <= end_of(shows) || (o.live && !o.mark_moves))) continue;
            for (int tail = 0; tail < size; ++tail) {  // its log may continue with any entries of earlier leaders
              if (!leads[tail][later] || hist[tail].len == L || hist[tail].term >= t) continue;
              State r = s; r.honest = 1; r.base = shows; r.line = tail;
              while (hist[r.line].len < L) r.line = child[r.line][t][0];
              r.n[c].proven = later; r.n[c].line[0] = r.line;
              if (o.live && !leads[r.line][shows]) stuck = hash(s) + at.tag, why = "term " + std::to_string(t) + ": an honest node shows " + name_of(shows) + ", then sees the proof of " + name_of(later) + ", and leads with " + name_of(r.line);
              next.add(r, from, {LEADS, r.line, (u8)shows, (u8)t});
            }
          }
        }
    });
    if (stuck) return report("STUCK: nobody signs for an honest leader, since its log leaves out what its voters named", stuck, why);
    // Prepare votes. Unused values are interchangeable, so one is enough.
    for (int i = 0; i < H; ++i)
      for (int again = 0; again < 2; ++again)
        step([&](const State& s, u64 from, Level& next) {
          next.add(s, from);
          if (!s.line || (s.honest && s.n[i].line[0] == s.line)) return;
          if (again && (!s.n[i].line[0] || !(o.replaces || (o.old_leader && s.led)))) return;
          Set used{};
          for (int m = 1; m < size; ++m) if (s.proven.has(m)) used.add_way_to(m);
          for (auto& x : s.n) used.add_way_to(x.line[0]), used.add_way_to(x.line[1]), used.add_way_to(x.proven);
          if (!again && o.forgets && !o.through && s.n[i].proven) {  // it accepts a log without its prepared point, and signs nothing
            State r = s; r.n[i].proven = 0;
            next.add(r, from, {FORGETS, s.n[i].proven});
          }
          for (int to = 1; to < size; ++to) {
            if (hist[to].term != t) continue;
            Set bases = s.bases;
            if (s.honest) memset(&bases, 0, sizeof bases), bases.add(s.base);
            if (s.honest ? !leads[s.line][to] : !fresh(to, used)) continue;
            if (again && (leads[s.n[i].line[0]][to] || leads[to][s.n[i].line[0]])) continue;
            for (int base = 0; base < size; ++base) {
              if (!bases.has(base) || !(leads[to][base] || o.no_base)) continue;
              State r = s; Node& x = r.n[i];
              x.line[again] = to;
              if (o.forgets && !leads[to][x.proven]) x.proven = o.through ? base : 0;
              next.add(r, from, {HOLDS, s.n[i].proven, (u8)to, again ? s.n[i].line[0] : (u8)0});
            }
          }
        });
    // Only prepared points matter from here on.
    step([&](const State& s, u64 from, Level& next) {
      State r = s;
      for (auto& x : r.n)
        for (auto& line : x.line) {
          while (line && hist[line].term == t && !proven(s, line, t) && end_of(line) > end_of(x.proven)) line = hist[line].parent;
          if (hist[line].term != t) line = 0;
        }
      for (int m = 1; m < size; ++m) if (proven(s, m, t)) r.proven.add(m);
      memset(&r.bases, 0, sizeof r.bases);
      r.led |= r.line != 0; r.line = r.base = r.honest = 0;
      next.add(r, from, {}, true);
    });
    // Commit votes. The implementation verifies a QC only if it is later than the prepared point.
    for (int i = 0; i < H; ++i)
      for (int which = 0; which < 2; ++which)
        step([&](const State& s, u64 from, Level& next) {
          next.add(s, from);
          for (int m = s.n[i].line[which]; m && hist[m].term == t; m = hist[m].parent) {
            if (!s.proven.has(m) && end_of(m) > end_of(s.n[i].proven)) continue;
            State r = s; Node& x = r.n[i];
            x.sure[which] = m;
            if (end_of(m) > end_of(x.proven)) x.proven = m;
            next.add(r, from, {SURE, (u8)m});
          }
        });
    // End of the term: determine what was committed.
    step([&](const State& s, u64 from, Level& next) {
      State r = s;
      for (int m = 1; m < size; ++m) if (o.one_phase ? s.proven.has(m) : committed(s, m, t)) r.committed.add(m);
      for (auto& x : r.n) memset(x.line, 0, 2), memset(x.sure, 0, 2);
      next.add(r, from, {}, true);
    });
    for (auto& s : at.states) {
      int last = 0;
      for (int m = 1; m < size; ++m)
        if (s.committed.has(m)) {
          if (!leads[m][last] && !leads[last][m])
            return report("FORK", hash(s) + at.tag, "committed: " + name_of(last) + " and " + name_of(m));
          if (leads[m][last]) last = m;
        }
      // Liveness without the Byzantine nodes: the node with the latest prepared point gets all correct votes, and has all committed entries.
      int best = 0;
      for (auto& x : s.n) if (end_of(x.proven) > end_of(best)) best = x.proven;
      bool same = true;
      for (auto& x : s.n) same = same && (end_of(x.proven) < end_of(best) || x.proven == best);
      if (o.live && H >= need + F && (!leads[best][last] || !same)) return report("STUCK: the latest mark excludes what others hold", hash(s) + at.tag, "committed: " + name_of(last));
    }
    fprintf(stderr, "  after term %d: %zu states, %zu in all, %.0f s\n", t, at.states.size(), total, seconds());
  }
  printf("layers: n=%d liars=%d quorum=%d terms=%d length=%d values=%d%s: holds; %zu states, %.0f s\n", N, F, need + F, T, L, V, title.c_str(), total, seconds());
}
