// Explores which membership verifies a QC during membership changes. See README.md.
// The Byzantine node is always a member, leads every term, and sends two conflicting logs. The correct nodes are a b c d g.
// An entry is one of two values, or adds or removes d or g.
// With `restore` or `rekey`, d and g are one member: d before it lost its state, and g afterwards. The entry x, which is
// created after the loss, demotes it (`restore`) or replaces its key (`rekey`). The other change promotes it again, or
// adds or removes c. -DNODES=6 adds the correct node e.
#include <bit>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string>
#include <vector>

#ifndef T
#define T 2
#endif
#ifndef L
#define L 3
#endif
#ifndef NODES
#define NODES 5
#endif
#define W 4
#define N 6
#define F 1
#define V 2
#include "common.h"

bool unnamed;  // votes don't name their membership: each verifier uses the latest two that it knows
bool restore, rekey;
bool no_abstention;  // a restored node signs at once
bool any_key;        // a member's new key also counts in the memberships before x
bool old_key;        // the holder of the replaced key goes on signing after x
constexpr int KINDS = 4, C = 1 << 2, D = 1 << 3, G = 1 << 4;
const char* letters = "abcdge";

// at[k]: the log point of change k. x: the number of the change x; 0 if there is none.
struct Line { u8 parent, term, kind, len, changes, members[3], at[3], x; };
int toggled(int kind) { return kind == 2 ? (rekey ? 0 : D) : restore ? D : rekey ? C : G; }
std::vector<Line> line;
bool on[256][256];  // on[a][b]: b is a prefix of a
Set after[256];     // the inverse relation
int quorum(int members) { int n = std::popcount((unsigned)members) + 1; return (n + (n - 1) / 3) / 2 + 1; }
int place(int m) { return line[m].term * 16 + line[m].len; }
std::string text(int m) {
  std::string s;
  for (; m; m = line[m].parent) {
    const Line& x = line[m];
    std::string what(1, letters[x.kind]);
    if (int node = toggled(x.kind); x.kind >= 2)
      what = !node ? "key" : (x.members[x.changes] & node ? "+" : "-") + std::string(1, letters[std::countr_zero((unsigned)node)]);
    s = std::to_string(x.term) + ":" + what + (s.empty() ? "" : " ") + s;
  }
  return "[" + s + "]";
}

struct State { Set proven, committed; u8 knows[NODES]; u8 pad[8 - NODES]; };

bool agrees(int signers, int members) { return std::popcount((unsigned)(signers & members)) + 1 >= quorum(members); }
bool committed(const State& s, int m) {  // m or an extension of it
  u64 found = !m;
  for (int w = 0; w < W; ++w) found |= s.committed.w[w] & after[m].w[w];
  return found;
}
bool change_committed(const State& s, int m, int k) { return k <= 0 || committed(s, line[m].at[k]); }
// The members for which these nodes' signatures count, at point m and in its membership k.
int counted(const State& s, int m, int k, int signers) {
  if (!restore && !rekey) return signers;
  int x = line[m].x;
  bool before = !x || (old_key && k < x);
  bool afterwards = rekey ? any_key || (x && k >= x) : no_abstention || (x && change_committed(s, m, x));
  return (signers & ~(D | G)) | ((before && signers & D) || (afterwards && signers & G) ? D : 0);
}
// Whether some correct node accepts these signatures as a quorum.
bool judged(const State& s, int m, int signers, bool vote) {
  const Line& x = line[m];
  int j = x.changes;
  if (!unnamed && vote) {  // the voters name one committed membership: the latest that each of them knows
    for (int k = 0; k <= j; ++k) {
      int fit = 0;
      for (int i = 0; i < NODES; ++i) fit |= ((signers >> i & 1) && line[s.knows[i]].changes <= k + 1) << i;
      if (change_committed(s, m, k) && agrees(counted(s, m, k, fit), x.members[k])) return true;
    }
    return false;
  }
  auto by = [&](int k, int known) { return k >= 0 && change_committed(s, m, known) && agrees(counted(s, m, k, signers), x.members[k]); };
  if (!unnamed) return by(j, j) || by(j - 1, j - 1);  // the last two memberships before the point, if committed
  for (int known = vote ? 0 : std::max(0, j - 1); known <= j; ++known) if (by(known, known) || by(known - 1, known)) return true;
  return false;
}
bool may_sign(const State& s, int m) {
  return change_committed(s, m, line[m].changes - 1);
}

// Everything that can be signed in a term if each node received one log, and sends commit votes for at most `upto` entries.
State close(const State& s, int t, const int* story, const int* upto) {
  State r = s;
  for (bool news = true; news;) {
    news = false;
    for (int which = 0; which < NODES; ++which)
      for (int m = story[which]; m && line[m].term == t; m = line[m].parent) {
        if (r.committed.has(m) || !may_sign(r, m)) continue;
        int held = 0, sure = 0;
        for (int i = 0; i < NODES; ++i) if (on[story[i]][m]) held |= 1 << i, sure |= (line[m].len <= upto[i]) << i;
        if (!r.proven.has(m) && judged(r, m, held, false)) r.proven.add(m), news = true;
        if (r.proven.has(m) && judged(r, m, sure, false)) r.committed.add(m), news = true;
      }
  }
  for (int i = 0; i < NODES; ++i)
    for (int m = story[i]; m && line[m].term == t; m = line[m].parent)
      if (r.proven.has(m) && line[m].len <= upto[i] && place(m) > place(r.knows[i])) r.knows[i] = m;
  return r;
}
bool forks(const State& s, int& a, int& b) {
  a = 0;
  for (int w = 0; w < W; ++w)
    for (u64 bits = s.committed.w[w]; bits; bits &= bits - 1) {
      int m = 64 * w + std::countr_zero(bits);
      if (!on[m][a] && !on[a][m]) { b = m; return true; }
      if (on[m][a]) a = m;
    }
  return false;
}

int main(int argc, char** argv) {
  std::string options;
  for (int i = 2; i < argc; ++i) {
    std::string option = argv[i];
    bool* flag = option == "unnamed" ? &unnamed : option == "restore" ? &restore : option == "rekey" ? &rekey
               : option == "no-abstention" ? &no_abstention : option == "any-key" ? &any_key : option == "old-key" ? &old_key : nullptr;
    if (!flag) { fprintf(stderr, "unknown option %s\n", argv[i]); return 2; }
    *flag = true;
    options += " " + option;
  }
  const char* first = argc > 1 ? argv[1] : "abcdg";
  int members = 0;
  for (const char* c = first; *c; ++c) members |= 1 << (strchr(letters, *c) - letters);
  Line root{}; root.members[0] = members;
  line.push_back(root);
  for (size_t at = 0; at < line.size(); ++at)
    for (int t = std::max<int>(1, line[at].term); t <= T && line[at].len < L; ++t)
      for (int kind = 0; kind < KINDS; ++kind) {
        Line x = line[at];
        bool twice = false;
        for (int m = at; m; m = line[m].parent) twice |= kind >= 2 && line[m].kind == kind;
        if (twice || (restore && kind == 3 && !x.x)) continue;
        x.parent = at; x.term = t; x.kind = kind; ++x.len;
        if (kind >= 2) { ++x.changes; x.members[x.changes] = x.members[x.changes - 1] ^ toggled(kind); x.at[x.changes] = line.size(); }
        if (kind == 2 && (restore || rekey)) x.x = x.changes;
        line.push_back(x);
        if (line.size() > 255) { fprintf(stderr, "too many histories\n"); return 2; }
      }
  for (size_t a = 0; a < line.size(); ++a) for (int b = a;; b = line[b].parent) { on[a][b] = true; after[b].add(a); if (!b) break; }
  seconds();
  size_t tried = 0;
  auto verdict = [&](const char* what) {
    printf("members: at first %s and the liar, terms=%d length=%d%s: %s; %zu tried, %.0f s\n", first, T, L, options.c_str(), what, tried, seconds());
  };
  State empty; memset(&empty, 0, sizeof empty);
  std::vector<State> level{empty};
  for (int t = 1; t <= T; ++t) {
    Table seen;
    std::vector<State> next;
    for (const State& s : level) {
      std::vector<int> full;  // logs that the Byzantine leader can send: those that contain its election point
      for (size_t m = 1; m < line.size(); ++m) {
        if (line[m].term != t || line[m].len != L) continue;
        bool may = false;
        for (int base = m; !may; base = line[base].parent) {
          int votes = 0;
          for (int i = 0; i < NODES; ++i) votes |= (place(s.knows[i]) <= place(base)) << i;
          may = (!base || s.proven.has(base)) && line[base].term < t && judged(s, base, votes, true);
          if (!base) break;
        }
        if (may) full.push_back(m);
      }
      for (size_t p = 0; p < full.size(); ++p)
        for (size_t q = p; q < full.size(); ++q) {
          if (t == T && T > 1 && q != p) break;  // the last term needs only one log, since it conflicts with an earlier commit
          for (int side = 0; side < (q == p ? 1 : 1 << NODES); ++side)
            for (int choice = 0; choice < (t == T ? 1 : 1 << 2 * NODES); ++choice) {
              int story[NODES], upto[NODES];
              for (int i = 0; i < NODES; ++i) story[i] = full[side >> i & 1 ? q : p], upto[i] = t == T ? L : choice >> 2 * i & 3;
              State r = close(s, t, story, upto);
              ++tried;
              int a, b;
              if (forks(r, a, b)) {
                verdict("FORK");
                printf("   committed: %s and %s\n   told in term %d:", text(a).c_str(), text(b).c_str(), t);
                for (int i = 0; i < NODES; ++i) printf(" %c %s", letters[i], text(story[i]).c_str());
                printf("\n   known to be proven before:");
                for (int i = 0; i < NODES; ++i) printf(" %c %s", letters[i], text(s.knows[i]).c_str());
                printf("\n");
                return 1;
              }
              if (t < T && seen.add(hash_of(&r, sizeof r), 0)) next.push_back(r);
            }
        }
    }
    fprintf(stderr, "  after term %d: %zu states, %zu tried, %.0f s\n", t, next.size(), tried, seconds());
    level.swap(next);
  }
  verdict("holds");
}
