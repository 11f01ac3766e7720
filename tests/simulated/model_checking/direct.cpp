// Explores all interleavings of the nodes' steps. For the smallest instances; see README.md.
#include <cstdarg>
#include <functional>

#include "common.h"

struct {
  bool majority, one_phase, no_votes, no_compare, no_base, replaces, forgets, signs_late, old_leader, learn, no_mute;
} o;

enum { NOBODY, LIAR, HONEST };  // HONEST + i
struct Node {  // durable state: a node may crash at any time, and then follow any leader with an election QC
  u8 term, log, proven, mute;
  u8 vote[T + 1], mark[T + 1];  // per term: the candidate voted for, and the prepared point at that time
  Set held, sure;               // its prepare and commit votes
};
struct State {
  u8 line[T + 1];  // the log of a correct leader of that term
  Node n[H];
};

template <class P> int count(const State& s, P p) { int c = 0; for (auto& x : s.n) c += p(x); return c; }
bool proven(const State& s, int m) { return count(s, [&](auto& x) { return x.held.has(m); }) >= need; }
bool committed(const State& s, int m) { return o.one_phase ? proven(s, m) : count(s, [&](auto& x) { return x.sure.has(m); }) >= need; }
bool honest_elected(const State& s, int t, int c) { return count(s, [&](auto& x) { return x.vote[t] == HONEST + c; }) >= need; }
bool liar_elected(const State& s, int t, int m) {  // by voters with no prepared point later than m
  if (F == 0 || (m && (hist[m].term >= t || !proven(s, m)))) return false;
  return o.no_votes || count(s, [&](auto& x) { return x.vote[t] == LIAR && end_of(x.mark[t]) <= end_of(m); }) >= need;
}

State sorted(const State& s) {  // symmetry reduction over node names
  int order[H], place[H];
  Node keys[H];
  for (int i = 0; i < H; ++i) {
    order[i] = i; keys[i] = s.n[i];
    for (auto& v : keys[i].vote) if (v >= HONEST) v = v == HONEST + i ? HONEST : HONEST + 1;
  }
  std::stable_sort(order, order + H, [&](int a, int b) { return memcmp(&keys[a], &keys[b], sizeof(Node)) < 0; });
  for (int i = 0; i < H; ++i) place[order[i]] = i;
  State r = s;
  for (int i = 0; i < H; ++i) {
    r.n[i] = s.n[order[i]];
    for (auto& v : r.n[i].vote) if (v >= HONEST) v = HONEST + place[v - HONEST];
  }
  return r;
}
u64 hash(const State& s) { return hash_of(&s, sizeof s); }

using Emit = std::function<void(const State&, const std::string&)>;
bool telling = false;
std::string say(const char* f, ...) {
  char b[300]; va_list a; va_start(a, f); vsnprintf(b, sizeof b, f, a); va_end(a); return b;
}
#define SAY(...) (telling ? say(__VA_ARGS__) : std::string())

void rise(Node& x, int t) { if (t > x.term) x.term = t, x.mute = 0; }
void lose(Node& x) { if (o.forgets && !leads[x.log][x.proven]) x.proven = 0; }
void prove(Node& x, int m) { if (end_of(m) > end_of(x.proven)) x.proven = m; }

void expand(const State& s, const Emit& emit) {
  Set used{};
  for (int t = 1; t <= T; ++t) used.add_way_to(s.line[t]);
  for (auto& x : s.n) {
    used.add_way_to(x.log), used.add_way_to(x.proven);
    for (int t = 1; t <= T; ++t) used.add_way_to(x.mark[t]);
    for (size_t h = 1; h < hist.size(); ++h) if (x.held.has(h) || x.sure.has(h)) used.add_way_to(h);
  }
  for (int i = 0; i < H; ++i) {
    const Node& me = s.n[i];
    const char name = 'A' + i;
    // Elections. Terms increase freely, which pre-votes would not allow.
    for (int t = std::max<int>(1, me.term); t <= T; ++t) {
      if (me.vote[t]) continue;
      if (F && !o.no_votes) {
        State r = s; Node& x = r.n[i];
        rise(x, t); x.vote[t] = LIAR; x.mark[t] = o.no_compare ? 0 : x.proven;
        emit(r, SAY("%c votes for the liar in term %d", name, t));
      }
      if (t > me.term) {
        State r = s; Node& x = r.n[i];
        rise(x, t); x.vote[t] = HONEST + i; x.mark[t] = x.proven;
        emit(r, SAY("%c stands in term %d, and shows %s", name, t, name_of(x.proven).c_str()));
      }
      for (int c = 0; c < H; ++c) {
        if (c == i || s.n[c].vote[t] != HONEST + c) continue;
        if (!o.no_compare && end_of(s.n[c].mark[t]) < end_of(me.proven)) continue;
        State r = s; Node& x = r.n[i];
        rise(x, t); x.vote[t] = HONEST + c; x.mark[t] = 0;
        emit(r, SAY("%c votes for %c in term %d", name, 'A' + c, t));
      }
    }
    // Leader steps.
    bool is_leader = me.term && me.vote[me.term] == HONEST + i && honest_elected(s, me.term, i);
    if (is_leader && (!s.line[me.term] || s.line[me.term] == me.log)) {
      int log = s.line[me.term] ? me.log : me.proven;  // it truncates unprepared entries
      for (int v = 0; v < V && hist[log].len < L; ++v) {
        int next = child[log][me.term][v];
        if (!fresh(next, used)) continue;
        State r = s; Node& x = r.n[i];
        x.log = r.line[x.term] = next; x.held.add(next); lose(x);
        emit(r, SAY("%c leads term %d, and appends: %s", name, x.term, name_of(next).c_str()));
      }
      for (int m = me.log; s.line[me.term] && m && hist[m].term == me.term; m = hist[m].parent)
        if (proven(s, m) && !me.sure.has(m)) {
          State r = s; Node& x = r.n[i];
          prove(x, m); x.sure.add(m);
          emit(r, SAY("%c, the leader, is sure of %s", name, name_of(m).c_str()));
        }
    }
    // Follow any leader with an election QC; one from an earlier term only to replicate.
    auto follow = [&](int t, int who, int base) {
      bool may_sign = (me.term <= t || o.signs_late) && !(me.mute && me.term == t);
      std::string leader = telling ? (who == LIAR ? "the liar" : std::string(1, 'A' + who - HONEST)) + ", leader of term " + std::to_string(t) : "";
      for (size_t to = 1; to < hist.size(); ++to) {
        if (hist[to].term > t || (who == LIAR ? !fresh(to, used) : !leads[s.line[t]][to])) continue;
        State r = s; Node& x = r.n[i];
        rise(x, t);
        if (!leads[me.log][to]) {
          if (!leads[to][me.log] && hist[me.log].term == t && !o.replaces) continue;
          x.log = to; lose(x);
        }
        bool signs = may_sign && hist[to].term == t && (leads[to][base] || o.no_base);
        if (signs) x.held.add(to);
        if (memcmp(&r, &s, sizeof s)) emit(r, SAY("%c takes %s from %s%s", name, name_of(to).c_str(), leader.c_str(), signs ? ", and signs that it holds it" : ""));
      }
      // The implementation verifies a QC only if it is later than the prepared point.
      for (int m = me.log; m; m = hist[m].parent)
        if (hist[m].term == t && may_sign && !me.sure.has(m) && (proven(s, m) || (who == LIAR && end_of(m) <= end_of(me.proven)))) {
          State r = s; Node& x = r.n[i];
          rise(x, t); prove(x, m); x.sure.add(m);
          emit(r, SAY("%c tells %s that it is sure of %s", name, leader.c_str(), name_of(m).c_str()));
        }
    };
    for (int t = 1; t <= T; ++t) {
      if (!o.old_leader && t < hist[me.log].term) continue;
      for (size_t m = 0; m < hist.size(); ++m) if (liar_elected(s, t, m)) follow(t, LIAR, m);
      for (int c = 0; c < H; ++c) if (c != i && s.line[t] && s.n[c].vote[t] == HONEST + c && honest_elected(s, t, c)) follow(t, HONEST + c, s.n[c].mark[t]);
    }
    for (int m = me.log; m; m = hist[m].parent)
      if (end_of(m) > end_of(me.proven) && proven(s, m)) {
        State r = s; r.n[i].proven = m;
        emit(r, SAY("%c sees the proof of %s", name, name_of(m).c_str()));
      }
    if (o.learn)
      for (size_t m = 1; m < hist.size(); ++m)
        if (!leads[me.log][m] && committed(s, m)) {
          State r = s; Node& x = r.n[i];
          if (hist[me.log].term == me.term && !o.no_mute) x.mute = 1;
          x.log = m; prove(x, m); lose(x);
          emit(r, SAY("%c is told the committed %s", name, name_of(m).c_str()));
        }
  }
}

const char* broken(const State& s) {
  for (int t = 1; t <= T; ++t) {
    int leaders = 0;
    for (int c = 0; c < H; ++c) leaders += honest_elected(s, t, c);
    if (!o.no_votes) for (size_t m = 0; m < hist.size(); ++m) if (liar_elected(s, t, m)) { ++leaders; break; }
    if (leaders > 1) return "TWO LEADERS in a term";
  }
  int last = 0;
  for (size_t m = 1; m < hist.size(); ++m)
    if (committed(s, m)) {
      if (!leads[m][last] && !leads[last][m]) return "FORK";
      if (leads[m][last]) last = m;
    }
  return nullptr;
}

int main(int argc, char** argv) {
  struct { const char* name; bool* to; } all[] = {
      {"majority", &o.majority}, {"one-phase", &o.one_phase}, {"no-votes", &o.no_votes}, {"no-compare", &o.no_compare}, {"no-base", &o.no_base},
      {"replaces", &o.replaces}, {"forgets", &o.forgets}, {"signs-late", &o.signs_late}, {"old-leader", &o.old_leader},       {"learn", &o.learn}, {"no-mute", &o.no_mute}};
  size_t limit = 60'000'000;
  std::string title;
  for (int a = 1; a < argc; ++a) {
    bool known = false;
    for (auto& each : all) if (!strcmp(argv[a], each.name)) *each.to = known = true;
    if (!strncmp(argv[a], "limit=", 6)) limit = atoll(argv[a] + 6), known = true;
    if (!known) { fprintf(stderr, "unknown: %s\n", argv[a]); return 2; }
    title += std::string(" ") + argv[a];
  }
  begin(o.majority);
  seconds();
  Table seen;
  State first; memset(&first, 0, sizeof first);
  std::vector<State> level{first}, next;
  seen.add(hash(first), 0);
  u64 bad = 0; const char* why = nullptr;
  while (!level.empty() && !bad && seen.size < limit) {
    for (auto& s : level) {
      u64 parent = hash(s);
      expand(s, [&](const State& r, const std::string&) {
        if (bad) return;
        State c = sorted(r); u64 k = hash(c);
        if (!seen.add(k, parent)) return;
        if ((why = broken(c))) bad = k; else next.push_back(c);
      });
      if (bad || seen.size >= limit) break;
    }
    level.swap(next); next.clear();
  }
  printf("direct: n=%d liars=%d quorum=%d terms=%d length=%d values=%d%s: %s; %zu states, %.0f s\n", N, F, need + F, T, L, V, title.c_str(),
         bad ? why : seen.size >= limit ? "NOT FINISHED" : "holds", seen.size, seconds());
  if (!bad) return seen.size >= limit ? 3 : 0;
  std::vector<u64> path;
  for (u64 k = bad; k; k = seen.from[seen.at(k)]) path.push_back(k);
  std::reverse(path.begin(), path.end());
  State s = first; telling = true;
  for (size_t step = 1; step < path.size(); ++step) {
    State found{}; std::string text;
    expand(s, [&](const State& r, const std::string& t) { if (text.empty() && hash(sorted(r)) == path[step]) found = r, text = t; });
    printf("   %s\n", text.c_str());
    s = found;
  }
  return 1;
}
