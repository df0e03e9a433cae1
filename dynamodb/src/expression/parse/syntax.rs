//! Parses expressions into syntax trees that borrow their text.
//!
//! ```text
//! condition  = all {OR all}
//! all        = {NOT} predicate {AND {NOT} predicate}
//! predicate  = "(" condition ")" | call | operand comparator operand
//!            | operand BETWEEN operand AND operand | operand IN "(" operand {"," operand} ")"
//! update     = section {section}
//! section    = SET path "=" sum {"," ...} | REMOVE path {"," ...}
//!            | (ADD | DELETE) path :value {"," ...}
//! sum        = operand [("+" | "-") operand] | "(" sum ")"
//! projection = path {"," path}
//! operand    = path | :value | call | "(" operand ")"
//! call       = word "(" operand {"," operand} ")"
//! path       = (word | #name) {"." (word | #name) | "[" integer "]"}
//! ```

use super::lexer::{Kind, Lexer, Token};
use crate::base::error::{Error, Result};
use crate::expression::tree::checks::{
    OPERATOR_COUNT_MAX, TREE_DEPTH_MAX, too_deep, too_many_operators,
};
use crate::expression::tree::condition::Comparator;

const EXPRESSION_BYTES_MAX: usize = 4096;

pub(super) struct RawPath<'a> {
    pub(super) name: Token<'a>,
    pub(super) steps: Vec<Token<'a>>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Operator<'a> {
    Or,
    And,
    Not,
    Compare(Comparator),
    Between,
    In,
    Plus,
    Minus,
    Call(&'a str),
}

pub(super) enum Node<'a> {
    Path(RawPath<'a>),
    Value(&'a str),
    Apply(Operator<'a>, Vec<Node<'a>>),
}

pub(super) enum RawChange<'a> {
    Set(Node<'a>),
    Remove,
    Add(&'a str),
    Delete(&'a str),
}

pub(super) struct Section<'a> {
    pub(super) keyword: &'static str,
    pub(super) changes: Vec<(RawPath<'a>, RawChange<'a>)>,
}

impl<'a> Operator<'a> {
    pub(super) fn name(self) -> &'a str {
        match self {
            Operator::Or => "OR",
            Operator::And => "AND",
            Operator::Not => "NOT",
            Operator::Compare(comparator) => comparator.symbol(),
            Operator::Between => "BETWEEN",
            Operator::In => "IN",
            Operator::Plus => "+",
            Operator::Minus => "-",
            Operator::Call(name) => name,
        }
    }
}

impl Node<'_> {
    fn is_operand(&self) -> bool {
        matches!(self, Node::Path(_) | Node::Value(_) | Node::Apply(Operator::Call(_), _))
    }
}

pub(super) fn condition(text: &str) -> Result<Node<'_>> {
    let mut parser = Parser::new(text)?;
    let node = parser.condition()?;
    parser.finish().map(|()| node)
}

pub(super) fn update(text: &str) -> Result<Vec<Section<'_>>> {
    let mut parser = Parser { is_update: true, ..Parser::new(text)? };
    let mut sections = vec![parser.section()?];
    while parser.lexer.current.kind != Kind::End {
        sections.push(parser.section()?);
    }
    parser.finish().map(|()| sections)
}

pub(super) fn projection(text: &str) -> Result<Vec<RawPath<'_>>> {
    let mut parser = Parser::new(text)?;
    let paths = parser.list(Parser::path)?;
    parser.finish().map(|()| paths)
}

struct Parser<'a> {
    lexer: Lexer<'a>,
    is_update: bool,
    nesting: usize,
    operator_count: usize,
    /// The latest node is enclosed in parentheses.
    is_grouped: bool,
    has_redundant_parentheses: bool,
}

type Rule<'a> = fn(&mut Parser<'a>) -> Result<Node<'a>>;

impl<'a> Parser<'a> {
    fn new(text: &'a str) -> Result<Parser<'a>> {
        match text.len() {
            0 => Err(Error::validation("The expression can not be empty;")),
            1..=EXPRESSION_BYTES_MAX => Ok(Parser {
                lexer: Lexer::new(text),
                is_update: false,
                nesting: 0,
                operator_count: 0,
                is_grouped: false,
                has_redundant_parentheses: false,
            }),
            length => Err(Error::validation(format!(
                "Expression size has exceeded the maximum allowed size; expression size: {length}"
            ))),
        }
    }

    fn finish(mut self) -> Result<()> {
        self.take(Kind::End)?;
        if self.has_redundant_parentheses {
            return Err(Error::validation("The expression has redundant parentheses;"));
        }
        match self.operator_count {
            ..=OPERATOR_COUNT_MAX => Ok(()),
            count => Err(too_many_operators(count)),
        }
    }

    fn expect(&mut self, text: &str) -> Result<()> {
        if self.lexer.accept(text) { Ok(()) } else { Err(self.lexer.unexpected()) }
    }

    fn take(&mut self, kind: Kind) -> Result<Token<'a>> {
        let token = self.lexer.current;
        if token.kind != kind {
            return Err(self.lexer.unexpected());
        }
        self.lexer.advance();
        Ok(token)
    }

    fn list<T>(&mut self, rule: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut elements = vec![rule(self)?];
        while self.lexer.accept(",") {
            elements.push(rule(self)?);
        }
        Ok(elements)
    }

    /// All recursion passes through this function.
    fn nested(&mut self, rule: Rule<'a>) -> Result<Node<'a>> {
        if self.nesting == TREE_DEPTH_MAX {
            return Err(too_deep());
        }
        self.nesting += 1;
        let node = rule(self);
        self.nesting -= 1;
        node
    }

    fn apply(&mut self, operator: Operator<'a>, operands: Vec<Node<'a>>) -> Node<'a> {
        let is_chain = matches!(operator, Operator::And | Operator::Or);
        self.operator_count += if is_chain { operands.len() - 1 } else { 1 };
        self.is_grouped = false;
        Node::Apply(operator, operands)
    }

    /// Parses `rule` in parentheses, or an operand without them.
    fn primary(&mut self, rule: Rule<'a>) -> Result<Node<'a>> {
        if !self.lexer.accept("(") {
            return self.bare_operand();
        }
        let node = self.nested(rule)?;
        self.has_redundant_parentheses |= self.is_grouped;
        self.is_grouped = true;
        self.expect(")").map(|()| node)
    }

    fn operand(&mut self) -> Result<Node<'a>> {
        self.primary(Parser::operand)
    }

    fn bare_operand(&mut self) -> Result<Node<'a>> {
        self.is_grouped = false;
        match self.lexer.current.kind {
            Kind::ValuePlaceholder => Ok(Node::Value(self.lexer.advance())),
            Kind::Word if self.lexer.following().text == "(" => {
                let function = Operator::Call(self.lexer.advance());
                self.arguments().map(|it| self.apply(function, it))
            }
            _ => self.path().map(Node::Path),
        }
    }

    fn arguments(&mut self) -> Result<Vec<Node<'a>>> {
        self.expect("(")?;
        let arguments = self.list(|it| it.nested(Parser::operand))?;
        self.expect(")").map(|()| arguments)
    }

    fn name(&mut self) -> Result<Token<'a>> {
        match self.lexer.current.kind {
            Kind::Word if !(self.is_update && self.lexer.is_at("REMOVE")) => self.take(Kind::Word),
            _ => self.take(Kind::NamePlaceholder),
        }
    }

    fn path(&mut self) -> Result<RawPath<'a>> {
        let mut path = RawPath { name: self.name()?, steps: Vec::new() };
        loop {
            if self.lexer.accept(".") {
                path.steps.push(self.name()?);
            } else if self.lexer.accept("[") {
                path.steps.push(self.take(Kind::Integer)?);
                self.expect("]")?;
            } else {
                return Ok(path);
            }
        }
    }

    fn chain(&mut self, operator: Operator<'a>, rule: Rule<'a>) -> Result<Node<'a>> {
        let first = rule(self)?;
        if !self.lexer.is_at(operator.name()) {
            return Ok(first);
        }
        let mut parts = vec![first];
        while self.lexer.accept(operator.name()) {
            parts.push(rule(self)?);
        }
        Ok(self.apply(operator, parts))
    }

    fn condition(&mut self) -> Result<Node<'a>> {
        self.chain(Operator::Or, |it| it.chain(Operator::And, Parser::negation))
    }

    fn negation(&mut self) -> Result<Node<'a>> {
        let mut count = 0;
        while self.lexer.accept("NOT") {
            count += 1;
        }
        let node = self.predicate()?;
        Ok((0..count).fold(node, |node, _| self.apply(Operator::Not, vec![node])))
    }

    fn predicate(&mut self) -> Result<Node<'a>> {
        let opens_group = self.lexer.previous.is_some_and(|it| it.text == "(");
        let first = self.primary(Parser::condition)?;
        // An operand that is alone in parentheses belongs to the enclosing predicate.
        match !first.is_operand() || (opens_group && self.lexer.is_at(")")) {
            true => Ok(first),
            false => self.comparison(first),
        }
    }

    fn comparison(&mut self, first: Node<'a>) -> Result<Node<'a>> {
        let (operator, operands) = if let Kind::Comparator(comparator) = self.lexer.current.kind {
            self.lexer.advance();
            (Operator::Compare(comparator), vec![first, self.operand()?])
        } else if self.lexer.accept("BETWEEN") {
            let low = self.operand()?;
            self.expect("AND")?;
            (Operator::Between, vec![first, low, self.operand()?])
        } else if self.lexer.accept("IN") {
            let mut operands = self.arguments()?;
            operands.insert(0, first);
            (Operator::In, operands)
        } else if let Node::Apply(Operator::Call(_), _) = first {
            return Ok(first);
        } else {
            return Err(self.lexer.unexpected());
        };
        Ok(self.apply(operator, operands))
    }

    fn sum(&mut self) -> Result<Node<'a>> {
        let left = self.primary(Parser::sum)?;
        for operator in [Operator::Plus, Operator::Minus] {
            if left.is_operand() && self.lexer.accept(operator.name()) {
                return self.operand().map(|right| self.apply(operator, vec![left, right]));
            }
        }
        Ok(left)
    }

    fn section(&mut self) -> Result<Section<'a>> {
        let keyword =
            ["SET", "REMOVE", "ADD", "DELETE"].into_iter().find(|it| self.lexer.accept(it));
        let keyword = keyword.ok_or_else(|| self.lexer.unexpected())?;
        let changes = self.list(|it| Ok((it.path()?, it.change(keyword)?)))?;
        Ok(Section { keyword, changes })
    }

    fn change(&mut self, keyword: &str) -> Result<RawChange<'a>> {
        match keyword {
            "SET" => self.expect("=").and_then(|()| self.sum()).map(RawChange::Set),
            "ADD" => self.take(Kind::ValuePlaceholder).map(|it| RawChange::Add(it.text)),
            "DELETE" => self.take(Kind::ValuePlaceholder).map(|it| RawChange::Delete(it.text)),
            _ => Ok(RawChange::Remove),
        }
    }
}
